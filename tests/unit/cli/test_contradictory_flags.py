"""Flags that contradict each other are refused before the cluster is changed."""

import pytest

from dray.cli.app import main
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode


@pytest.mark.parametrize("action", ["--stop", "--resume"])
@pytest.mark.parametrize("limit", ["host2", "--step-timeout=1m"])
def test_a_reboot_is_not_resumed_or_stopped_for_only_some_nodes(action, limit, capsys, monkeypatch):
    """`--resume host2` would otherwise reboot all the remaining hosts."""
    monkeypatch.setattr(Context, "call", lambda *_: pytest.fail("it has called the cluster"))
    assert main(["cluster", "reboot", action, limit], {}) == ExitCode.USAGE
    assert "neither nodes nor a timeout" in capsys.readouterr().err


@pytest.mark.parametrize("flag", ["--dry-run", "--detach"])
def test_up_does_not_deploy_if_it_cannot_watch_afterwards(flag, capsys, monkeypatch):
    """It would otherwise ignore `--watch`."""
    monkeypatch.setattr("dray.cli.commands.up._deploy", lambda *_: pytest.fail("it has deployed"))
    assert main(["up", "--watch", flag], {}) == ExitCode.USAGE
    assert "--watch cannot be combined" in capsys.readouterr().err
