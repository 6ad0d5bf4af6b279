"""Paths that take smaller packets than the interfaces say are found, and used all the same."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

import pytest

from tests.integration.network.lab_cluster import (
    PAYLOAD_BYTES,
    PORT,
    Cluster,
    Node,
    kept_cluster,
    service,
    vip,
)
from tests.lab import wait_for

pytestmark = pytest.mark.timeout(300)  # a lab with containers, on a machine that does much else

WAY_BYTES = 1_400  # what passes between the first two nodes, whose interfaces say 1,500


@pytest.fixture(scope="module")
def cluster(pytestconfig: pytest.Config) -> Iterator[Cluster]:
    """Keep three nodes with a container each."""
    with kept_cluster(pytestconfig) as made:
        made.services = {"web": service(1)}
        made.start_all((node, "web", node.host.index, ("default",)) for node in made.nodes)
        made.tell()
        yield made


def drop_large(node: Node, other: Node) -> None:
    """Let what comes from another node vanish when it is large, as a network between them would."""
    # Else hosts of one machine give each other what was not divided into packets yet.
    node.host.exec(["ip", "link", "set", "eth0", "gso_max_segs", "1"])
    large = f"ip saddr {other.config.address} ip length > {WAY_BYTES} drop"
    node.host.exec(["nft", "-f", "-"], stdin_text=NARROW.format(large))


NARROW = """table netdev way {{
    chain in {{
        type filter hook ingress device "eth0" priority 0; policy accept;
        {}
    }}
}}
"""


def mtu(node: Node, other: Node) -> str:
    """Return what a node's route to another one's containers says of packets' size."""
    shown = node.host.exec(["ip", "route", "show", other.config.subnet]).stdout
    return shown.partition(" mtu lock ")[2].strip()


def is_sized(node: Node, other: Node, size: str) -> bool:
    """Return whether a node's route to another one's containers says so."""
    return mtu(node, other) == size


def test_a_low_path_mtu_is_detected_and_connections_still_work(cluster: Cluster) -> None:
    """It is named, connections pass whole, and once the way is wide again nothing is left of it."""
    one, two, three = cluster.nodes
    tries = [("tcp", box.address, PORT, PAYLOAD_BYTES) for box in cluster.boxes.values()]
    tries += [("tcp", vip(1), PORT, PAYLOAD_BYTES)] * 3
    drop_large(one, two)
    drop_large(two, one)
    for node, other in ((one, two), (two, one)):
        wait_for(partial(is_sized, node, other, "1350"), "the way is narrow", deadline_s=90)
        (said,) = node.ask("problems")
        assert said.startswith(
            f"packets of more than 1400 bytes do not reach {other.config.address} and back"
        )
    assert mtu(one, three) == mtu(three, one) == ""
    for source in cluster.boxes.values():
        assert {outcome[0] for outcome in source.reach(tries)} <= {*cluster.boxes}
    for node in (one, two):
        node.host.exec(["nft", "delete", "table", "netdev", "way"])
        node.host.exec(["ip", "link", "set", "eth0", "gso_max_segs", "65535"])
    for node, other in ((one, two), (two, one)):
        wait_for(partial(is_sized, node, other, ""), "the way is wide", deadline_s=90)
        assert node.ask("problems") == []
