"""New connections wait for a successor or a woken container, and are refused if none follows."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from dray.clock import ManualClock
from dray.daemon.log import get_logger
from dray.model import (
    Assignment,
    AttemptState,
    Dependency,
    Health,
    ProjectParts,
    ProjectSpec,
    ServiceAddress,
    ServiceExtensions,
)
from dray.node.agent.connection_holder import POLL_INTERVAL_S, WITHDRAWAL_S, ConnectionHolder
from dray.node.agent.core.assignment import AssignedTasks
from dray.node.agent.core.container_request import AttemptSpec
from dray.node.agent.core.held_connections import (
    ASSIGNMENT_TIMEOUT_S,
    HOLD_TIMEOUT_S,
    add_stand_ins,
)
from dray.node.agent.core.published_endpoints import build_service_facts
from dray.node.agent.core.task import TaskState
from dray.node.agent.tasks.task_table import TaskTable
from dray.node.system.signals import cancel_and_discard
from dray.scheduler.nodes.core.assignment_push import build_assignment_push
from dray.scheduler.store.core.records import ProjectRecord, RevisionCounter, VolumeCopy, VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import VolumeOperation
from tests.support.builders import a_record, a_service, a_slot, a_snapshot, a_task, node_id, task_id
from tests.support.clusters.dns import HOME, WEB, World, an_asker, an_endpoint
from tests.support.clusters.node_agent import CLUSTER, EPOCH, NODE

VIP, OLD, NEW = "10.224.0.1", "10.192.0.1", "10.192.0.2"


class Node:
    """A node with at most one task; it is also the holder's network and engine."""

    pid = 7

    def __init__(self):
        self.clock, self.world = ManualClock(), World()
        self.tasks = TaskTable(self.clock, get_logger(__name__), lambda data: None)
        self.holder = ConnectionHolder(self.tasks, self, self.world, self, self.clock)
        self.listens, self.held, self.connection_count = True, (set(), set()), 1

    async def hold_connections(self, absent, starting):
        """Record the addresses."""
        self.held = (absent, starting)

    async def is_listening(self, pid):
        """Return what the test has set."""
        return self.listens

    async def count_connections(self, pid):
        """Return what the test has set; new connections must be held by now."""
        assert self.held[0]
        return self.connection_count

    async def inspect(self, container_id):
        """Return the container."""
        return self

    def assign(self, number, state=AttemptState.PENDING, *, is_held=True, sleeps=False, **fields):
        """Replace the node's task; 0: it has none."""
        entry, task = replace(a_record().spec_entry, sleeps=sleeps), a_task(number)
        parts = ProjectParts(
            "shop",
            service_addresses=(ServiceAddress("web", VIP),),
            held_services=("web",) * is_held,
        )
        assignment = Assignment(CLUSTER, NODE, EPOCH, 1, (task,) if number else (), (entry,))
        self.assigned = AssignedTasks(assignment, {"shop": parts})
        for known in list(self.tasks.states):
            self.tasks.remove(known)
        if number:
            fields |= {"state": state, "container_id": "c", "address": f"10.192.0.{number}"}
            self.tasks.add(TaskState(task.task_id, a_slot(), **fields))
        self.publish()
        return AttemptSpec(CLUSTER, HOME, task, entry, parts, 1)

    def publish(self):
        """Publish as the agent does; return the addresses of the endpoints."""
        built = build_service_facts(self.assigned, self.tasks.states.values(), "")
        if facts := add_stand_ins(built, self.holder.stand_ins).get(WEB):
            self.world.publish(HOME, WEB, *facts.endpoints, vip=facts.vip)
        else:
            self.world.withdraw(HOME, WEB)
        return [view.endpoint.address for view in self.world.view().endpoints(WEB)]

    async def stop(self, **options):
        """Stop task 1; return whether its connections are held."""
        work = self.assign(1, AttemptState.STOPPING, is_wanted=False, **options)
        stop = self.holder.hold_before_stop(work, self.tasks.states[task_id(1)])
        return (await asyncio.gather(stop, self.clock.advance(1)))[0]

    async def advance(self, seconds=0.0):
        """Let time and two polls pass, and publish."""
        await self.clock.advance(seconds + 2 * POLL_INTERVAL_S)
        return self.publish()


@asynccontextmanager
async def running_node():
    """Yield a node whose holder runs."""
    node = Node()
    loop = asyncio.create_task(node.holder.run(lambda: node.assigned))
    try:
        yield node
    finally:
        assert not loop.done()
        await cancel_and_discard(loop)


@pytest.mark.parametrize("connection_count", [0, 1])
async def test_a_held_server_waits_for_last_requests_only_if_it_has_clients(connection_count):
    """A client that has just connected has yet to send its request."""
    node = Node()
    node.connection_count = connection_count
    work = node.assign(1, AttemptState.STOPPING, is_wanted=False)
    stop = asyncio.create_task(node.holder.hold_before_stop(work, node.tasks.states[task_id(1)]))
    await node.clock.advance(0.01)
    assert stop.done() == (connection_count == 0)
    await node.clock.advance(1)
    assert await stop


async def test_connections_are_held_from_the_stop_until_the_successor_listens():
    """The old address stays held while other nodes may still lead there."""
    async with running_node() as node:
        assert await node.stop()
        work, node.listens = node.assign(2, AttemptState.STARTING), False
        assert (await node.advance(20), node.held) == ([OLD], ({OLD}, set()))
        await node.holder.hold_before_start(work)
        node.assign(2, AttemptState.RUNNING)
        assert (await node.advance(), node.held) == ([NEW], ({OLD}, {NEW}))
        await node.advance(WITHDRAWAL_S)
        assert node.held == (set(), {NEW})
        node.listens = True
        await node.advance()
        assert node.held == (set(), set())


async def test_the_held_endpoint_stays_until_a_successor_on_another_node_is_published():
    """The name resolves even while no node has a task."""
    async with running_node() as node:
        await node.stop()
        node.assign(0, is_held=False)
        await node.advance()
        assert node.world.addresses("web", an_asker()) == [VIP]
        node.world.publish("b", WEB, vip=VIP)
        assert await node.advance(20) == [OLD]
        node.world.publish("b", WEB, an_endpoint(1, NEW, task=99, health=Health.STARTING))
        assert await node.advance() == [NEW]


@pytest.mark.parametrize(
    ("successor", "seconds"),
    [
        ({"number": 2, "is_held": False}, 0),
        ({"number": 2, "state": AttemptState.REJECTED}, 0),
        ({"number": 0}, HOLD_TIMEOUT_S),
        ({"number": 0, "is_held": False}, ASSIGNMENT_TIMEOUT_S),
        ({"number": 2}, HOLD_TIMEOUT_S),
    ],
    ids=["stopped", "failed", "stuck move", "unplaced", "late"],
)
async def test_without_a_successor_the_placeholder_endpoint_is_withdrawn(successor, seconds):
    """A service without endpoints refuses connections."""
    async with running_node() as node:
        assert await node.stop()
        node.assign(**successor)
        assert await node.advance(seconds) == []


async def test_connections_are_held_only_when_the_last_serving_replica_is_replaced():
    """Not at a first start, for a stopped service or a worker, or beside a ready replica."""
    async with running_node() as node:
        await node.holder.hold_before_start(node.assign(1, AttemptState.STARTING))
        assert not await node.stop(is_held=False)
        node.listens = False
        assert not await node.stop()
        node.listens = True
        node.world.web(2)
        assert not await node.stop()
        assert node.held == (set(), set())


@pytest.mark.parametrize("crashes", [False, True])
async def test_connections_to_a_woken_container_are_held_until_a_crash_or_timeout(crashes):
    """Listening on some port is not enough while its health check fails."""
    async with running_node() as node:
        await node.holder.hold_before_start(node.assign(1, sleeps=True, attempt=2))
        node.assign(1, AttemptState.RUNNING, attempt=2, health=Health.STARTING)
        await node.advance(HOLD_TIMEOUT_S - 5)
        assert node.held == (set(), {OLD})
        if crashes:
            await node.holder.hold_before_start(node.assign(1, sleeps=True, attempt=3, failures=1))
        await node.advance(0 if crashes else 5)
        assert node.held == (set(), set())


@pytest.mark.parametrize(
    ("spec", "vip", "held"),
    [
        (a_service(), VIP, ("web",)),
        (a_service(), "", ()),
        (a_service(replicas=0), VIP, ()),
        (a_service(dray=ServiceExtensions(skips_port_check=True)), VIP, ()),
    ],
    ids=["running", "dnsrr", "stopped", "switched off"],
)
def test_an_assignment_lists_the_vip_services_whose_connections_are_held(spec, vip, held):
    """A node cannot tell a replacement from a stop by itself."""
    snapshot = a_snapshot([replace(a_record(spec), vip=vip)], {1: [a_task(1, stop=True)]})
    snapshot = replace(snapshot, projects={"shop": ProjectRecord(ProjectSpec("shop"))})
    push = build_assignment_push(snapshot, node_id(1))
    assert push.projects[0].held_services == held


@pytest.mark.parametrize("has_moved", [False, True])
async def test_connections_are_held_while_no_node_has_the_task_of_a_moving_volume(has_moved):
    """They are refused again once the service is removed."""
    pin = VolumePin("shop", "data", node_id(1), operation=VolumeOperation(has_held=True))
    if has_moved:
        pin = replace(pin, node_id=node_id(2), stale_copies=(VolumeCopy(node_id(1)),))
    project = ProjectRecord(ProjectSpec("shop"), counters=(RevisionCounter("web", 1),))
    moving = replace(
        a_snapshot([replace(a_record(), vip=VIP)], {1: [], 3: []}),
        projects={"shop": project},
        volume_pins={VolumeKey("shop", "data"): pin},
    )
    assert build_assignment_push(moving, node_id(3)).projects == ()
    async with running_node() as node:
        await node.stop()
        node.assign(0)
        for snapshot, endpoints in ((moving, [OLD]), (replace(moving, services={}), [])):
            push = build_assignment_push(snapshot, node_id(1))
            projects = {parts.project: parts for parts in push.projects}
            node.assigned = AssignedTasks(push.assignment, projects)
            assert await node.advance(2 * ASSIGNMENT_TIMEOUT_S) == endpoints


@pytest.mark.parametrize(
    ("image", "depends_on", "is_replaced", "waits"),
    [
        ("api", (Dependency("db"),), False, True),
        ("postgres", (), False, True),
        ("api", (), False, False),
        ("postgres", (), True, False),
    ],
    ids=["a dependency", "a store", "unrelated", "the client serves elsewhere"],
)
async def test_a_server_stays_open_for_a_stopping_client(image, depends_on, is_replaced, waits):
    """The client's last requests would otherwise hang until its grace period is over."""
    node = Node()
    client = node.assign(1, AttemptState.STOPPING, is_wanted=False)
    client = replace(client, spec_entry=replace(client.spec_entry, depends_on=depends_on))
    if is_replaced:
        node.world.publish("b", WEB, an_endpoint(1, NEW, task=99))
    server = replace(
        client,
        task=a_task(2, a_slot(1, "db")),
        spec_entry=a_record(a_service("db", image=image)).spec_entry,
        project_parts=ProjectParts("shop", held_services=("db",)),
    )
    wait = asyncio.create_task(node.holder.wait_for_stopping_clients(server, lambda _: client))
    await node.clock.advance(1)
    assert wait.done() is not waits
    node.assign(1, AttemptState.STOPPED, is_wanted=False)
    await node.clock.advance(1)
    assert wait.done()
