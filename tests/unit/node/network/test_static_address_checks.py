"""A task gets a static address only if the host has no route to it."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from dray.model import NetworkMode, ProjectParts
from dray.node.interfaces import AttachRefused
from dray.node.network import network
from dray.node.network.network import OverlayNetwork
from tests.support.builders import a_task


@pytest.mark.parametrize("address", ["", "10.5.0.9"])
async def test_only_a_static_address_is_compared_with_the_routes_of_the_host(monkeypatch, address):
    """Other tasks must not wait behind a repair of the host's network, which has that thread."""
    monkeypatch.setattr(network, "describe_static_ip_conflicts", lambda static, _: static)
    overlay = Mock(_config=None, _host_worker=AsyncMock(), _task_addresses=AsyncMock())
    overlay._host_worker.run.return_value = []
    networks = [SimpleNamespace(ipv4_address=address)]
    template = SimpleNamespace(network_mode=NetworkMode.CLUSTER, networks=networks)
    result = await OverlayNetwork.attach(overlay, a_task(1), template, ProjectParts("shop"))
    assert isinstance(result, AttachRefused) == bool(address)
    assert overlay._host_worker.run.called == bool(address)
