"""The command lines that dray itself starts are accepted by its parser."""

from __future__ import annotations

from pathlib import Path

import pytest

from dray.cli.parser.builder import build_parser
from dray.cluster.node_messages import Rejoin
from dray.host.layout import HostLayout
from dray.host.supervision.daemons import list_daemons
from dray.node.features.identity.feature import build_join_command
from dray.scheduler.features.cluster_backups.feature import BackupConfig, backup_command
from dray.scheduler.features.volumes.backups.cluster_state import build_save_command


def parse(command):
    """Parse what follows `python -m dray.cli`; an unknown command or flag raises `UsageError`."""
    return build_parser().parse_args(list(command[command.index("dray.cli") + 1 :]))


def test_the_daily_backup_parses_and_uses_a_key_file():
    """The backup before an upgrade runs the same command."""
    args = parse(backup_command(BackupConfig(Path("/backups"), 2, 3, Path("/key"))))
    assert (args.file, args.keep) == ("/backups", 3)
    assert (args.key_file, args.passphrase_file) == ("/key", None)


def test_the_backup_to_a_target_parses_and_reads_its_passphrase_from_input():
    """An argument would show the passphrase to every user of the host."""
    args = parse(build_save_command(Path("/scratch/state")))
    assert (args.file, args.passphrase_file) == ("/scratch/state", "/dev/stdin")


def test_the_join_after_the_switch_to_certificates_parses():
    """The node daemon starts it."""
    message = Rejoin(scheduler="10.0.0.1:7400", token="", is_manager=True)
    args = parse(build_join_command(message, Path("/token"), has_systemd=False))
    assert (args.token, args.manager) == ("-", True)


@pytest.mark.parametrize("name", ["scheduler", "docker-api", "node"])
def test_the_commands_of_the_daemons_parse(name):
    """`dray daemon` starts them."""
    [daemon] = [daemon for daemon in list_daemons(HostLayout()) if daemon.name == name]
    assert parse(daemon.command).verb == name
