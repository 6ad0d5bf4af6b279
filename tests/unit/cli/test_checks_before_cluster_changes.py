"""What commands check before they change a cluster or a host."""

import io
from argparse import Namespace
from unittest.mock import Mock

import pytest

from dray.cli.commands import web
from dray.cli.commands.cluster import recover_admin, restore_state
from dray.cli.workflows.remote.ssh import SshSession
from dray.errors import FailedPrecondition, NotFound


def test_only_root_recovers_admin_access(monkeypatch):
    """Another user is told to use sudo, and no token is created."""
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    monkeypatch.setattr("dray.cli.workflows.access.login.open_context_store", Mock())
    monkeypatch.setattr(
        "dray.host.admin_recovery.create_admin_token", lambda _: pytest.fail("it wants a token")
    )
    with pytest.raises(FailedPrecondition, match="only root"):
        recover_admin.run(Namespace(name="prod"), Mock())


def test_a_restore_names_a_repository_without_backups_of_a_cluster():
    """Its URL is the likely mistake."""
    with pytest.raises(NotFound, match="/backups has no backup of a cluster"):
        restore_state._choose_snapshot([], "latest", "/backups")


def test_a_provider_may_have_a_client_without_a_secret():
    """No file is read then."""
    client = Mock()
    client.update_web.return_value.host = "dray.test"
    args = Namespace(
        issuer="https://id.test",
        client_id="dashboard",
        issuer_ca=None,
        groups_claim="groups",
        client_secret_file=None,
    )
    web._set_provider(args, Mock(call=lambda work: work(client), out=io.StringIO()))
    assert client.update_web.call_args.kwargs["client_secret"] == ""


async def test_an_ssh_session_that_has_never_connected_can_be_closed(tmp_path):
    """An error of the clean-up would hide why the connection has failed."""
    session = SshSession("host1.test", tmp_path / "control")
    await session.close()
    assert session._master is None
