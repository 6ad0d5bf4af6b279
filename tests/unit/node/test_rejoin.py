"""A node rejoins its cluster by running `dray join`."""

from pathlib import Path

import pytest

from dray.addresses import HostPort
from dray.cli.commands import join
from dray.cluster.node_messages import Rejoin
from dray.node.features.identity.feature import build_join_command

TOKEN = "DRAY-1-SECRET"


@pytest.mark.parametrize("has_systemd", [False, True])
@pytest.mark.parametrize("is_manager", [False, True])
def test_the_rejoin_command_parses_and_hides_the_token(has_systemd, is_manager):
    """Nobody who lists processes sees the token."""
    import argparse

    message = Rejoin(HostPort("192.0.2.1", 7400), TOKEN, is_manager)
    argv = build_join_command(message, Path("/run/dray/join.token"), has_systemd=has_systemd)
    assert TOKEN not in " ".join(argv)
    assert (argv[0] == "systemd-run") is has_systemd
    parser = argparse.ArgumentParser()
    join.add_arguments(parser)
    given = parser.parse_args(argv[argv.index("join") + 1 :])
    assert (given.address, given.token, given.manager) == ("192.0.2.1:7400", "-", is_manager)
    assert given.wait == 600.0
