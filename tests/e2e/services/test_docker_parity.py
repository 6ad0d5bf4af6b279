"""Single-host Compose features have the same effect on a cluster."""

from __future__ import annotations

from typing import Any, Final

import pytest

from tests.e2e.cluster import Cluster
from tests.lab import Host, Lab

COMPOSE: Final = """
name: my_shop
x-idle: &idle
  image: dray-test/busybox:1
  command: ["sleep", "1d"]
  stop_grace_period: 0s
services:
  vpn: {!!merge <<: *idle, container_name: pia}
  torrent: {!!merge <<: *idle, network_mode: "container:pia", pid: "container:pia"}
  app:
    !!merge <<: *idle
    user: "1000"
    command: ["sh", "-c", "touch /data/started && exec sleep 1d"]
    cap_drop: [ALL]
    volumes: ["data:/data:Z"]
    pre_start:
      - {user: root, command: [chown, "1000", /data]}
      - {command: [touch, /data/prepared]}
  reader: {!!merge <<: *idle, volumes_from: ["app:ro"]}
volumes: {data: }
"""


@pytest.mark.timeout(300)
def test_shared_namespaces_volumes_and_pre_start_work_as_in_compose(cluster: Cluster) -> None:
    """Namespaces and data are shared as the file says, and steps of `pre_start` come first."""
    lab = cluster.lab
    cluster.up(COMPOSE, "--timeout", "60s")
    host, vpn = _container(lab, "vpn")
    other, torrent = _container(lab, "torrent")
    assert other is host
    config = torrent.attrs["HostConfig"]
    assert (config["NetworkMode"], config["PidMode"]) == (f"container:{vpn.id}",) * 2
    host, reader = _container(lab, "reader")
    assert _said(reader, "ls", "/data").split() == ["prepared", "started"]
    assert reader.exec_run(["touch", "/data/mine"]).exit_code
    addresses = [task["address"] for task in cluster.tasks("my_shop", "vpn")]
    found = _said(reader, "nslookup", "-type=a", "tasks.vpn.my_shop.dray.internal.")
    assert all(address in found for address in addresses)


def _container(lab: Lab, service: str) -> tuple[Host, Any]:
    """Return the running container of a service, and where it is."""
    found = [
        (host, each) for host in lab.hosts for each in host.containers(f"dray.service={service}")
    ]
    (container,) = found
    return container


def _said(container: Any, *command: str) -> str:
    """Return what a command prints in a container."""
    done = container.exec_run(list(command))
    assert done.exit_code == 0, done.output
    output: str = done.output.decode()
    return output
