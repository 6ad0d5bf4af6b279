"""No command reports that there is nothing when the node that would know does not respond."""

from dataclasses import replace

import pytest

from dray.errors import Unavailable
from dray.model import Mount, MountKind, ProjectSpec, VolumeSpec
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.interface import Put
from dray.views import LogLine, LogLines, StorageAnswer
from tests.contract.client.commands import run_command
from tests.contract.client.rig import cluster
from tests.contract.client.running_tasks import two_running
from tests.support.builders import a_container, a_service, a_slot, node_id, task_id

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


async def test_volume_ls_lists_the_recorded_volumes_of_a_lost_node():
    """`dray status` points here when a service waits for its data."""
    mount = Mount(MountKind.VOLUME, "data", "/data")
    db = a_service("db", container=replace(a_container(), mounts=(mount,)))
    pins = (
        VolumePin("plain", "plain_data", node_id(2), is_made=True),
        VolumePin("plain", "plain_unmade", node_id(2)),
    )
    async with cluster() as made, made.client() as client:
        relays = await two_running(made, client)
        await client.apply_project(
            ProjectSpec("plain", (db,), volumes=(VolumeSpec("data", "plain_data"),))
        )
        await made.write(*(Put(keys.volume_key("plain", p.volume), encode(p)) for p in pins))
        relays.scripts = {node_id(1): [StorageAnswer()], node_id(2): [Unavailable("it is down")]}
        status, out, err = await run_command(made, "volume", "ls")
        assert status == 0
        assert [line.split() for line in out.splitlines()[1:]] == [
            ["plain/data", "n2", "none", "plain/db"]
        ]
        assert "listed from the cluster's records" in err
