"""Whatever Docker does to one call about the project blog, nothing else is harmed."""

from __future__ import annotations

import asyncio
import contextlib
import io
import tarfile

import pytest

from dray.errors import DrayError
from dray.model import AttemptState
from dray.node.network.core.observed import DockerNetwork
from dray.node.runtime.docker.reconnection import reconnect_network
from dray.node.runtime.docker.storage import read_storage
from dray.node.runtime.interface import ExecRequest
from tests.simulation.engine_faults.call_sites import list_actions
from tests.simulation.engine_faults.endpoint import MODES, Fault
from tests.simulation.engine_faults.node import run_on_node

OTHERS_START_S = 30.0
ROUND_S = 5.0
NAMED_S = 150.0  # a call may hang for 60 s, and only a second failure proves anything
COMMAND_S = 1_900.0  # an image may take half an hour to unpack
NETWORK = DockerNetwork("10.0.0.0/24", "10.0.0.1", "dray0", 1500, False)


async def read_all(opening):
    """Read a stream to its end."""
    async with opening as chunks:
        return [chunk async for chunk in chunks]


async def send_archive():
    """Yield an archive without files."""
    tarfile.open(fileobj=(data := io.BytesIO()), mode="w").close()
    yield data.getvalue()


async def execute(node, container_id):
    """Run a command with a terminal."""
    request = ExecRequest(("true",), tty=True, terminal_size=(80, 24))
    async with node.runtime.exec(container_id, request) as session:
        await session.exit_code()


async def attach(node, container_id):
    """Attach to a terminal."""
    async with node.runtime.attach(container_id, tty=True) as streams:
        await streams.resize(80, 24)


async def reconnect(node, container_id):
    """Connect a container to a network that was created again."""
    details = {"Id": container_id, "HostConfig": {"NetworkMode": "blog"}}
    details["NetworkSettings"] = {"Networks": {"blog": {}}}
    await reconnect_network(node.runtime._client, details)


# The agent makes these by itself, as blog's container exits and its task is replaced.
TASK_CALLS = (
    *("POST /containers/create", "GET container/json", "POST container/start"),
    *("POST container/kill", "GET container/logs", "DELETE container"),
    *("GET image/json", "POST /images/create", "GET volume", "POST /volumes/create"),
)
# These are about no object, so new containers may have to wait for them.
NODE_CALLS = ("GET /version", "GET /info", "GET /containers/json", "GET /events", "GET /volumes")
# These are made for a user or another loop, which gets the error.
COMMANDS = {
    "GET /_ping": lambda node, _: node.runtime.ping(),
    "GET /system/df": lambda node, _: read_storage(node.runtime._client, with_sizes=True),
    "GET /images/json": lambda node, _: node.runtime.list_image_layers(()),
    "POST /build/prune": lambda node, _: node.runtime.remove_build_cache(),
    "POST /images/load": lambda node, _: node.runtime.import_image("blog:9", send_archive()),
    "GET image/get": lambda node, _: read_all(node.runtime.save_image("blog:2")),
    "POST image/tag": lambda node, _: node.runtime.tag_image("blog:2", "blog:9"),
    "DELETE image": lambda node, _: node.runtime.remove_image("blog:2"),
    "GET distribution/json": lambda node, _: node.runtime.resolve_image("blog:2", None),
    "DELETE volume": lambda node, _: node.runtime.remove_volume("blog_unused"),
    "GET container/stats": lambda node, key: node.runtime.read_usage((key,)),
    "GET container/changes": lambda node, key: node.runtime.list_changed_paths(key),
    "GET container/archive": lambda node, key: read_all(node.runtime.read_archive(key, "/a")),
    "HEAD container/archive": lambda node, key: read_all(
        node.runtime.read_archive(key, "/a", follow_link=True)
    ),
    "PUT container/archive": lambda node, key: node.runtime.write_archive(key, "/", send_archive()),
    "POST container/attach": attach,
    "POST container/resize": attach,
    "POST container/exec": execute,
    "POST exec/start": execute,
    "POST exec/resize": execute,
    "GET exec/json": execute,
    "POST container/pause": lambda node, key: node.runtime.set_paused(key, is_paused=True),
    "POST container/unpause": lambda node, key: node.runtime.set_paused(key, is_paused=False),
    "POST container/stop": lambda node, key: node.compose.stop(key, 1.0),
    "POST container/update": lambda node, key: node.compose.set_restart_policy(key, "no"),
    "POST container/rename": lambda node, key: node.compose.rename(key, "blog"),
    "GET /networks": lambda node, _: node.network.remove_guest_networks(),
    "GET network": lambda node, _: node.network.inspect_network(),
    "POST /networks/create": lambda node, _: node.network.create(NETWORK),
    "DELETE network": lambda node, _: node.network.remove(),
    "POST network/connect": reconnect,
    "POST network/disconnect": lambda node, key: node.compose.disconnect(key, "blog"),
    "GET container/export": lambda node, key: read_all(node.compose.export(key)),
}
ROWS = (*TASK_CALLS, *NODE_CALLS, *COMMANDS)


def test_every_call_in_the_source_has_a_row():
    """A new kind of request belongs in one of the three tables above."""
    actions = list_actions()
    assert {action: place for action, place in actions.items() if action not in ROWS} == {}
    assert set(ROWS) <= actions.keys()


def make_fault(action, mode):
    """Return a fault for blog's objects, or for every request if none of them names an object."""
    is_general = (
        action in NODE_CALLS
        or "network" in action
        or action.split()[1]
        in (*("/_ping", "/system/df", "/images/json", "/build/prune", "/images/load"),)
    )
    return Fault(action, mode, "" if is_general else "blog")


@contextlib.asynccontextmanager
async def run_with_fault(node, fault, moment):
    """Run shop and blog, and begin the fault before a new daemon starts, or while one runs."""
    engine = node.engine
    async with contextlib.AsyncExitStack() as daemon:
        await daemon.enter_async_context(node.rig.daemon())
        await node.create_replicated_volume()
        await node.assign(shop=1, blog=2)
        await node.wait_for(lambda: len(engine.list_running("-web-")) == 2, OTHERS_START_S)
        await node.clock.sleep(1.0)
        shop, ((blog_id, _),) = engine.list_running("shop"), engine.list_running("blog")
        if moment == "start":
            await daemon.aclose()
        engine.fault = fault
        if fault.action in TASK_CALLS and fault.action != "POST container/kill":
            engine.end(blog_id)
        if moment == "start":
            await daemon.enter_async_context(node.rig.daemon())
        yield blog_id
        assert fault.hit_count, "the row does not reach its call"
        assert engine.list_running("shop") == shop
        assert await node.take_snapshot() < ROUND_S


async def responds(node):
    """Return whether the engine passes the node's check."""
    try:
        await node.runtime.ping()
    except DrayError:
        return False
    return True


def is_named(node):
    """Return whether the leader is told of a failure about blog."""
    reports = (node.rig.report(2), node.rig.report(4))
    return any(report and report.reason for report in reports) or bool(
        node.rig.agent.damaged.reported
    )


@pytest.mark.slow
@pytest.mark.parametrize("moment", ["start", "later"])
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("action", [*TASK_CALLS, *NODE_CALLS])
def test_a_failing_call_of_the_agent_harms_no_other_project(
    action, mode, moment, tmp_path, monkeypatch
):
    """Blog is replaced or named, and it is well again once the fault has ended."""

    async def scenario(node):
        engine, fault = node.engine, make_fault(action, mode)

        def is_replaced():
            return node.rig.report(2) is None and node.rig.report(4) and runs(4)

        def runs(number):
            return node.rig.report(number).state is AttemptState.RUNNING

        async with run_with_fault(node, fault, moment):
            await node.clock.sleep(3.0)
            await node.assign(shop=1, wiki=3, blog=4)
            assert await node.take_snapshot() < ROUND_S
            if action in TASK_CALLS:
                await node.wait_for(lambda: engine.list_running("wiki"), OTHERS_START_S)
            else:  # as when the engine restarts
                engine.drop_followers()
                await node.clock.sleep(35.0)
            if await responds(node):  # otherwise the whole node has the fault `docker_away`
                await node.wait_for(lambda: is_replaced() or is_named(node), NAMED_S)
            names = [f"{item.project} {item.name}" for item in node.rig.agent.damaged.reported]
            assert not [name for name in names if "shop" in name or "wiki" in name]
            engine.fault = None
            await node.wait_for(lambda: is_replaced() and engine.list_running("wiki"), 400)
            assert len(engine.list_running("blog")) == 1

    run_on_node(scenario, tmp_path, monkeypatch)


@pytest.mark.slow
@pytest.mark.parametrize("moment", ["start", "later"])
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("action", COMMANDS)
def test_a_failing_call_of_a_command_fails_only_that_command(
    action, mode, moment, tmp_path, monkeypatch
):
    """It ends with a result or a `DrayError`, and other projects start meanwhile."""

    async def run_command(node, blog_id):
        with contextlib.suppress(DrayError):
            await COMMANDS[action](node, blog_id)

    async def scenario(node):
        async with run_with_fault(node, make_fault(action, mode), moment) as blog_id:
            command = asyncio.create_task(run_command(node, blog_id))
            await node.assign(shop=1, blog=2, wiki=3)
            await node.wait_for(lambda: node.engine.list_running("wiki"), OTHERS_START_S)
        await asyncio.wait_for(command, COMMAND_S)

    run_on_node(scenario, tmp_path, monkeypatch)
