"""Containers get the address of `host-gateway`, also from an engine that has forgotten it."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

import pytest

from dray.node.runtime.docker.host_gateway import resolve_host_gateway


@dataclass
class Spec:
    """The part of a container's spec that is read."""

    extra_hosts: tuple


@dataclass
class Request:
    """The part of a request that is read."""

    spec: Spec


@dataclass
class Engine:
    """An engine with a default bridge."""

    version: str

    async def fetch_version(self):
        """Return its version."""
        return {"Version": self.version}

    async def call(self, _method, path):
        """Describe the bridge."""
        assert path == "/networks/bridge"
        return {"IPAM": {"Config": [{"Subnet": "172.17.0.0/16", "Gateway": "172.17.0.1"}]}}


@pytest.mark.parametrize(
    ("version", "settings", "addresses"),
    [
        ("28.5.2", "", ["172.17.0.1"]),
        ("28.5.2", '{"host-gateway-ip": "192.0.2.1"}', ["192.0.2.1"]),
        ("29.1.3", '{"host-gateway-ips": ["192.0.2.1", "fd00::1"]}', ["192.0.2.1", "fd00::1"]),
        ("29.3.0", "", ["host-gateway"]),
    ],
)
async def test_host_gateway_resolves_to_the_daemon_json_address_or_the_bridge_ip(
    tmp_path, version, settings, addresses
):
    """Other engines resolve it themselves."""
    file = tmp_path / "etc/docker/daemon.json"
    await asyncio.to_thread(file.parent.mkdir, parents=True)
    await asyncio.to_thread(file.write_text, settings)
    request = Request(Spec((("db", "192.0.2.9"), ("host", "host-gateway"))))
    resolved = await resolve_host_gateway(Engine(version), request, tmp_path)
    assert resolved.spec.extra_hosts == (("db", "192.0.2.9"), *(("host", a) for a in addresses))
