"""Takes a node away and brings it back, while a visitor orders through the other two."""

from __future__ import annotations

import random
import time
from typing import Final

from benchmarks.cluster.clustered.cluster import Cluster
from benchmarks.cluster.visitor.deployment import Site, Visitor, get_address
from benchmarks.cluster.visitor.orders import Order, measure_recovery_s
from benchmarks.support.summaries import NEVER
from tests.lab import Host

LINK_DOWN_S: Final = 20.0
REBOOT_MAX_S: Final = 30.0
POWER_OFF_MIN_S: Final = 15.0  # long enough for a lease to expire
# A loss can only be as long as the orders before it. The random part keeps the power cut from
# falling on the same phase of replication each time.
ORDERS_BEFORE_POWER_CUT_S: Final = (10.0, 15.0)


def drain(cluster: Cluster, host: Host, visitor: Visitor) -> bool:
    """Drain a node and activate it; like every event, return whether the site came back."""
    cluster.dray("node", "drain", "--wait", "--timeout", "2m", host.name)
    is_back = visitor.wait_until_served()
    cluster.retry("node", "activate", host.name)
    return is_back


def reboot(cluster: Cluster, host: Host, visitor: Visitor) -> bool:
    """Shut a host down in order; it boots early if the site is served without it."""
    cluster.shut_down(host)
    is_back = visitor.wait_until_served(REBOOT_MAX_S)
    cluster.boot(host)
    return is_back or visitor.wait_until_served()


def lose_link(_cluster: Cluster, host: Host, _visitor: Visitor) -> bool:
    """Cut a host off, and return at the moment at which its link does."""
    host.cut()
    time.sleep(LINK_DOWN_S)
    host.heal()
    return True


def cut_power(cluster: Cluster, host: Host, visitor: Visitor) -> bool:
    """Switch a host off until the site is served without it."""
    time.sleep(random.uniform(*ORDERS_BEFORE_POWER_CUT_S))
    host.power_off()
    time.sleep(POWER_OFF_MIN_S)
    is_back = visitor.wait_until_served()
    cluster.boot(host)
    return is_back


NODE_EVENTS: Final = {
    "drain": drain,
    "reboot": reboot,
    "link": lose_link,
    "power": cut_power,
    "power-no-delay": cut_power,
}


def measure_event(site: Site, event: str, host: Host) -> tuple[dict[str, float], list[Order]]:
    """Return the figures and orders of one event, including the node's return."""
    others = [get_address(other) for other in site.lab.hosts if other.index != host.index]
    with site.place_orders(others) as visitor:
        is_back = NODE_EVENTS[event](site.cluster, host, visitor)
        returned_s = time.monotonic()
        site.wait_until_protected()
        is_back &= visitor.wait_until_served()
    figures, orders = site.check_orders(visitor), visitor.read_orders()
    if not is_back:
        figures["pause_s"] = NEVER
    if event == "link":
        figures["after_return_s"] = measure_recovery_s(orders, returned_s) if is_back else NEVER
    figures["nodes_used"] = len(set(site.locate_services().values()))
    return figures, orders


def measure_compose_restart(site: Site) -> dict[str, float]:
    """Return the figures of `docker compose restart`."""
    with site.run_under_compose() as address:
        with site.place_orders([address]) as visitor:
            site.compose("restart")
            is_back = visitor.wait_until_served()
        return site.check_orders(visitor) | ({} if is_back else {"pause_s": NEVER})
