"""Tells each proxy what to do, by the stream of its node."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from dray.clock import Clock, sleep_in_step
from dray.errors import DrayError, FailedPrecondition
from dray.ingress import PROXY, logs_requests
from dray.log import Logger
from dray.names import NodeId
from dray.node_messages import IngressConfig
from dray.scheduler.api.core.sealing import Sealer
from dray.scheduler.ingress.core.wanted import fitting, targets, wanted
from dray.scheduler.ingress.pem import private_key, thumbprint
from dray.scheduler.nodes.streams import NodeStreams
from dray.scheduler.planning.reconcile import TaskIndex
from dray.scheduler.store.core.records import IngressKey
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.mirror import Mirror

__all__ = ["proxy_nodes", "tell_proxies"]

EVERY_S: Final = 0.25
_NONE: Final = IngressConfig()


def proxy_nodes(tasks: TaskIndex | None) -> frozenset[NodeId]:
    """Return the nodes that run a proxy, or are to."""
    found = tasks.of_service(PROXY) if tasks is not None else ()
    return frozenset(each.node_id for each in found if not each.task.stop)


async def tell_proxies(
    mirror: Mirror,
    streams: NodeStreams,
    tasks: Callable[[], TaskIndex | None],
    sealer: Sealer,
    clock: Clock,
    log: Logger,
) -> None:
    """Tell proxies about routes and certificates whenever they change, until cancelled.

    Args:
        mirror: What is stored.
        streams: The nodes'.
        tasks: Returns the assigned tasks.
        sealer: Opens the certificates' keys.
        clock: Its pauses.
        log: Gets a line when a key cannot be opened.
    """
    seen: Snapshot | None = None
    config, said = _NONE, ""
    looked: tuple[int, int] | None = None
    known: TaskIndex | None = None
    while True:
        await sleep_in_step(clock, EVERY_S)
        try:
            snapshot, assigned = mirror.snapshot, tasks()
            if assigned is None:  # a new leader has not planned yet, and knows of no proxy
                continue
            now = (snapshot.revision, streams.opened_count)
            if now == looked and assigned is known:
                continue
            nodes = proxy_nodes(assigned)
            has_project = PROXY.project in snapshot.projects  # its tasks may outlive it
            if nodes and has_project and (seen is None or not _is_same(seen, snapshot)):
                config = _config(snapshot, sealer, log)
                seen = snapshot
            for node_id in streams.connected():
                streams.tell_proxy(node_id, config if node_id in nodes else _NONE)
            looked, known = now, assigned
        except DrayError as error:  # the store is listed again, or a key is missing
            if str(error) != said:
                said = str(error)
                log.warning("cannot send changes to the proxies", error=said)


def _is_same(one: Snapshot, other: Snapshot) -> bool:
    """Return whether two snapshots say the same to proxies: they share what did not change."""
    return (
        one.services is other.services
        and one.ingress_keys is other.ingress_keys
        and one.projects is other.projects
    )


def _config(snapshot: Snapshot, sealer: Sealer, log: Logger) -> IngressConfig:
    """Return what all proxies are to do.

    Raises:
        FailedPrecondition: This scheduler can open none of the keys.
    """
    names = (IngressKey.ACCOUNT, *wanted(snapshot))
    found = (snapshot.ingress_keys.get(name) for name in names)
    keys = _opened([key for key in found if key is not None and key.public], sealer, log)
    account = keys.pop(IngressKey.ACCOUNT, None)
    routes, certificates = targets(snapshot), fitting(keys.values())
    routes_lost = sum(len(each.spec.dray.ingress) for each in snapshot.services.values())
    routes_lost -= len(routes)
    if routes_lost or len(certificates) < len(keys):
        lost = {"routes": routes_lost, "certificates": len(keys) - len(certificates)}
        log.warning("proxies cannot take all; the largest are left out", **lost)
    return IngressConfig(
        routes,
        certificates,
        "" if account is None else thumbprint(private_key(account.private_key)),
        is_served=True,
        has_access_log=logs_requests(snapshot.projects[PROXY.project].spec),
    )


def _opened(keys: list[IngressKey], sealer: Sealer, log: Logger) -> dict[str, IngressKey]:
    """Return keys in the clear, by name, without those that are damaged.

    Raises:
        FailedPrecondition: None can be opened: this scheduler has another key of the secrets, and
            proxies are to keep the certificates that they have.
    """
    found: dict[str, IngressKey] = {}
    damaged: list[FailedPrecondition] = []
    for key in keys:
        try:
            found[key.name] = sealer.open_key(key)
        except FailedPrecondition as error:
            damaged.append(error)
    if damaged and not found:
        raise damaged[0]
    for each in damaged:
        log.warning("a certificate is left out", error=str(each))
    return found
