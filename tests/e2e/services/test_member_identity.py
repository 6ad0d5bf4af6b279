"""A client that resolved a member's name once keeps reaching it."""

from __future__ import annotations

from typing import Final

import pytest

from tests.e2e.cluster import Cluster

COMPOSE: Final = """
name: pair
x-idle: &idle {image: "dray-test/busybox:1", command: [sleep, 1d], stop_grace_period: 0s}
services:
  one:
    !!merge <<: *idle
    command: [sh, -c, "echo RELEASE $$(hostname -i) >/tmp/index.html; exec httpd -f -h /tmp"]
    x-dray: {set: pair}
    deploy:
      placement: {constraints: [node.hostname == NODE]}
      update_config: {monitor: 1s}
  two: {!!merge <<: *idle, x-dray: {set: pair}}
  client: {!!merge <<: *idle, deploy: {mode: global}}
"""


@pytest.mark.timeout(300)
def test_a_members_address_is_kept_on_update_and_forwarded_after_a_move(cluster: Cluster) -> None:
    """The member keeps it on its node; after a move, the clients' nodes forward it."""
    hosts = cluster.lab.hosts

    def deploy(release: str, node: str) -> str:
        cluster.up(COMPOSE.replace("RELEASE", release).replace("NODE", node), "--timeout", "60s")
        (task,) = cluster.tasks("pair", "one")
        return str(task["address"])

    def expect(command: str, text: str) -> None:
        clients = [host.containers("dray.service=client")[0] for host in hosts]
        cluster.wait(
            lambda: all(text in client.exec_run(command).output.decode() for client in clients),
            f"`{command}` prints {text}",
        )

    address = deploy("first", hosts[0].name)
    expect("nslookup -type=a one.pair.dray.internal.", f"{address}\n")
    fetch = f"timeout 3 wget -qO- {address}"
    deploy("second", hosts[0].name)
    expect(fetch, f"second {address}\n")
    new_address = deploy("third", hosts[1].name)
    expect(fetch, f"third {new_address}\n")
    (peer,) = (container for host in hosts for container in host.containers("dray.service=two"))
    assert peer.exec_run(fetch).exit_code, "a member knows its peer by one address"
