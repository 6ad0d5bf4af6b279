"""No command reports that there is nothing when the node that would know does not respond."""

import pytest

from dray.errors import Unavailable
from dray.views import LogLine, LogLines
from tests.contract.client.commands import run_command
from tests.contract.client.rig import cluster
from tests.contract.client.running_tasks import two_running
from tests.support.builders import a_slot, node_id, task_id

LINES = LogLines((LogLine(task_id(1), a_slot(1), 1, 10, line=b"hello"),))


@pytest.mark.parametrize("has_tasks", [True, False], ids=["running", "removed"])
@pytest.mark.parametrize("flags", [("--previous",), ("--previous", "--follow"), ()])
async def test_logs_do_not_deny_the_log_of_a_lost_node(flags, has_tasks):
    """A node keeps the logs of removed containers too."""
    async with cluster() as made, made.client() as client:
        relays = await two_running(made, client)
        if not has_tasks:
            await made.assign({1: [], 2: []})
        relays.scripts = {node_id(1): [], node_id(2): [Unavailable("it is down")]}
        status, out, err = await run_command(made, "logs", *flags, "shop/web")
        assert (status, out) == (1, "")
        assert "n2" in err
        assert "no ended container" not in err
        assert "there are no lines" not in err


async def test_logs_fail_only_if_the_lost_node_has_a_requested_container():
    """The lines of the other nodes are printed in either case."""
    async with cluster() as made, made.client() as client:
        relays = await two_running(made, client)
        relays.scripts = {node_id(1): [LINES], node_id(2): [Unavailable("it is down")]}
        for target, expected in (("shop/web", 1), ("shop/web.1", 0)):
            status, out, _ = await run_command(made, "logs", "--no-log-prefix", target)
            assert (status, out) == (expected, "hello\n")


@pytest.mark.parametrize(
    "command",
    ["volume ls", "volume ls --format json", "images", "images n2", "system df", "system prune"],
)
async def test_storage_commands_fail_if_no_node_responds(command):
    """An empty table with exit status 0 would tell a script that there is nothing."""
    async with cluster() as made, made.client() as client:
        relays = await two_running(made, client)
        relays.scripts = {node_id(number): [Unavailable("it is down")] for number in (1, 2)}
        status, _, err = await run_command(made, *command.split())
        assert status == 1
        assert "n2 is skipped" in err
