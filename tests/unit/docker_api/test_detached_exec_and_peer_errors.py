"""Rare paths of the Docker API: a detached exec, and a caller that cannot be identified."""

import errno
import os
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from dray.docker_api import named_containers, node_sockets
from dray.docker_api.named_containers import NamedContainerHandlers


async def test_a_detached_exec_is_answered_without_relaying_its_streams(monkeypatch):
    """`docker exec -d` returns while the command runs."""

    async def output():
        yield Mock(exit_code=None)

    outputs, cluster, client = output(), MagicMock(), MagicMock()
    cluster.client.return_value.__aenter__.return_value = client
    client.exec.return_value.__aenter__.return_value = Mock(output=lambda: outputs)
    monkeypatch.setattr(named_containers, "send_response", respond := AsyncMock())
    monkeypatch.setattr(named_containers, "_relay", relay := AsyncMock())
    command, handlers = Mock(is_started=False), Mock(_cluster=cluster)
    await NamedContainerHandlers._start(handlers, command, {"Detach": True}, Mock(), Mock(), Mock())
    await outputs.aclose()
    respond.assert_awaited_once()
    relay.assert_not_called()
    assert command.exit_code is None


def test_only_a_kernel_without_peer_pidfds_excuses_the_check_of_the_caller(monkeypatch):
    """After any other error, the process may have exited, and another may have its id."""
    monkeypatch.setattr(node_sockets, "_read_peer_credentials", lambda _: (os.getpid(), 0, 0))
    connection = Mock()
    connection.getsockopt.side_effect = OSError(errno.ENOPROTOOPT, "")
    assert node_sockets._read_peer_cgroups(connection)
    connection.getsockopt.side_effect = OSError(errno.ESRCH, "")
    with pytest.raises(ProcessLookupError):
        node_sockets._read_peer_cgroups(connection)
