"""Conditions of steps that need root, checked with fakes of everything that touches the host."""

import io
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from dray.errors import FailedPrecondition
from dray.node.commands import cleanup
from dray.node.features.ingress.proxy import ProxyConfigurator
from dray.node.network.ipv6 import proxy as port_proxy
from dray.node.network.linux import kernel


async def test_a_host_without_a_cluster_id_is_not_cleaned_while_it_has_a_pool(
    tmp_path, monkeypatch
):
    """The caller would then remove the data directory, and the pool's file in it."""
    networks = AsyncMock()
    networks.remove.side_effect = AssertionError("the clean-up has begun")
    monkeypatch.setattr(cleanup, "Pool", Mock(return_value=AsyncMock(is_in_file=True)))
    monkeypatch.setattr(cleanup, "PoolRuntime", Mock(return_value=AsyncMock()))
    monkeypatch.setattr(cleanup, "DockerNetworkClient", Mock(return_value=networks))
    with pytest.raises(FailedPrecondition, match="may hold volumes"):
        await cleanup.clean_up(Mock(cluster_id="", data_dir=tmp_path, run_dir=tmp_path / "run"))


async def test_unchanged_start_files_of_the_proxy_are_not_written_again(monkeypatch):
    """Each write waits for the disk."""
    monkeypatch.setattr("dray.node.features.ingress.proxy.omit_rejected", Mock())
    configurator = Mock(_written_data=None)
    for configurator._render_config.return_value in (b"first", b"first", b"second"):
        await ProxyConfigurator._update_start_files(configurator, Mock(), is_stuck=False)
    written = [call.args[0] for call in configurator._write_config_files.call_args_list]
    assert written == [b"first", b"second"]


@pytest.mark.parametrize("response", [b"", b"[]"])
def test_a_port_proxy_that_ends_before_its_line_has_not_responded(monkeypatch, response):
    """The caller handles that like a proxy that is not running."""
    sockets = MagicMock()
    sockets.socket.return_value.__enter__.return_value.makefile.return_value = io.BytesIO(response)
    monkeypatch.setattr(port_proxy, "socket", sockets)
    monkeypatch.setattr(port_proxy, "_connect", Mock())
    with pytest.raises(ConnectionResetError):
        port_proxy.PortProxyClient._send(Mock(), b"[]\n")


def test_the_entries_of_a_missing_tunnel_are_not_read(monkeypatch):
    """`ip` would fail, and the repair that creates the tunnel would never be planned."""
    for name in ("read_links", "read_routes", "_read_sysctls", "_read_raw_prerouting_rules"):
        monkeypatch.setattr(kernel, name, Mock(return_value={}))
    monkeypatch.setattr(kernel, "run_tool", Mock(return_value=""))
    monkeypatch.setattr(kernel, "_read_tunnel_entries", lambda: pytest.fail("they were read"))
    assert kernel.read_network_state().tunnel_neighbours == {}
