"""A node gives Compose's names to the containers that serve, and kills Compose's own."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dray.cluster.node_messages import ContainerConflict
from dray.errors import Unavailable
from dray.model import (
    Assignment,
    AttemptState,
    Confinement,
    Mount,
    MountKind,
    ProjectParts,
    VolumeSpec,
)
from dray.node.agent.core.assignment import AssignedTasks
from dray.node.agent.core.container_request import format_attempt_container_name
from dray.node.agent.core.task import TaskState
from dray.node.daemon.container_names import FREE_NAME_DELAY_S, ContainerNamer, give_name
from dray.node.features.takeovers import guard
from dray.node.system.faults import FaultRegistry
from tests.support.builders import CLUSTER_ID, a_record, a_service, a_slot, a_task, node_id

WORKING_DIR = "com.docker.compose.project.working_dir"
COMPOSE = {"com.docker.compose.project": "shop", "com.docker.compose.service": "db"}
REGULAR = COMPOSE | {"com.docker.compose.oneoff": "False", WORKING_DIR: "/srv/shop"}
NAMESAKE = REGULAR | {WORKING_DIR: "/opt/shop"}
ONE_OFF = COMPOSE | {"com.docker.compose.oneoff": "True"}
DATA = {"Type": "volume", "Name": "shop_data", "RW": True}
DIRECTORY = {"Type": "bind", "Source": "/srv/shop/uploads", "RW": True}
SOCKET = {"Type": "bind", "Source": "/var/run/docker.sock", "RW": True}


class Server:
    """A node, its clock and its `ComposeEngine`, with the tasks of shop/db."""

    def __init__(self, container_name="", **entry_changes):
        entry = a_record(a_service("db")).spec_entry
        template = replace(entry.template, container_name=container_name)
        self.entry = replace(entry, template=template, **entry_changes)
        volumes = (VolumeSpec("data", "shop_data"),)
        self.parts = ProjectParts(
            "shop",
            volumes=volumes,
            import_node_id=node_id(1),
            import_directory="/srv/shop",
            import_services=("db", "web"),
        )
        self.clock, self.agent, self.tasks, self.log, self.now_s = self, self, self, Mock(), 0.0
        self.runtime, self.started_unix_s = self, 0.0
        self.host = SimpleNamespace(faults=FaultRegistry(self, self.log))
        self.states, self.containers, self.assignments, self.error = {}, {}, {}, None
        self.namer, self.guard = ContainerNamer(self, self), guard.ComposeGuard(self, self)

    @property
    def assigned(self):
        """What the leader has sent."""
        tasks = tuple(self.assignments.values())
        assignment = Assignment(CLUSTER_ID, node_id(1), None, 1, tasks, (self.entry,))
        return AssignedTasks(assignment, {"shop": self.parts})

    def set_task(self, number, state=AttemptState.RUNNING, *, slot=1, stop=False):
        """Start or change a task; its container's id is its number."""
        task = self.assignments[number] = replace(a_task(number, a_slot(slot, "db")), stop=stop)
        key = str(number)
        self.states[task.task_id] = TaskState(
            task.task_id, task.slot, not stop, state=state, container_id=key, started_unix_s=number
        )
        labels = {"dray.cluster-id": CLUSTER_ID, "dray.task-id": task.task_id, "dray.attempt": "1"}
        labels |= {"dray.project": "shop", "dray.service": "db", "dray.slot": str(slot)}
        if key not in self.containers:
            self.add(
                key,
                format_attempt_container_name(task.task_id, task.slot, 1),
                labels | COMPOSE,
                DATA,
                DIRECTORY,
                SOCKET,
            )

    def add(self, key, name, labels, *mounts, state="running", command="postgres"):
        """Add a container."""
        entry = {"Id": key, "Names": [f"/{name}"], "Labels": labels, "State": state}
        self.containers[key] = entry | {"Mounts": mounts, "Command": command}

    def find(self, name):
        """Return the id of the container with a name."""
        return next((k for k, c in self.containers.items() if c["Names"] == [f"/{name}"]), None)

    def monotonic_s(self):
        """Return the time."""
        return self.now_s

    unix_s = monotonic_s

    async def read_setup(self, _):
        """Say when Compose's container has started."""
        return SimpleNamespace(started_unix_s=self.started_unix_s)

    async def list_containers(self, _=""):
        """List all containers."""
        return list(self.containers.values())

    async def inspect(self, name):
        """Describe the container with a name."""
        if (entry := self.containers.get(self.find(name))) is None:
            return None
        state, config = {"Running": entry["State"] == "running"}, {"Labels": entry["Labels"]}
        return {"Id": entry["Id"], "Name": f"/{name}", "State": state, "Config": config}

    async def rename(self, key, name):
        """Rename a container, as long as the engine works."""
        if self.error:
            raise self.error
        assert self.find(name) is None
        self.containers[key]["Names"] = [f"/{name}"]

    async def kill(self, key):
        """End a container."""
        self.containers[key]["State"] = "exited"

    async def set_restart_policy(self, key, policy):
        """Record the policy."""
        self.containers[key]["Policy"] = policy


async def test_the_name_is_on_the_container_that_serves_during_an_update():
    """A successor gets it when the old one must stop, and returns it if it fails."""
    server = Server("the-db")
    for number, state, stop, holder in (
        (1, AttemptState.STARTING, False, "1"),
        (1, AttemptState.RUNNING, False, "1"),
        (2, AttemptState.STARTING, False, "1"),
        (2, AttemptState.RUNNING, False, "1"),
        (1, AttemptState.STOPPING, True, "2"),
        (1, AttemptState.RUNNING, False, "1"),
        (1, AttemptState.FAILED, False, "2"),
    ):
        server.set_task(number, state, stop=stop)
        assert await server.namer.update()
        assert server.find("the-db") == holder
    assert server.containers["1"]["Names"][0].startswith("/dray-shop-db-1-")


@pytest.mark.parametrize(
    ("changes", "slot", "name"),
    [
        ({}, 2, "shop-db-2"),
        ({"confinement": Confinement()}, 1, "shop-db-1"),
        ({"is_job": True}, 1, ""),
    ],
)
async def test_a_container_name_is_only_for_the_first_replica_of_a_trusted_service(
    changes, slot, name
):
    """A tenant could otherwise receive the `docker exec` of an admin's job."""
    server = Server("the-db", **changes)
    server.set_task(1, slot=slot)
    await server.namer.update()
    assert (server.find("the-db"), server.find(name)) == (None, "1" if name else None)


async def test_composes_stopped_container_makes_room_and_gets_its_name_back():
    """An engine's failure only delays that."""
    server = Server()
    server.add("old", "shop-db-1", REGULAR, state="exited")
    server.set_task(1)
    server.error = Unavailable("down")
    assert not await server.namer.update()
    server.error = None
    assert await server.namer.update()
    assert (server.find("shop-db-1"), server.find("shop-db-1-before-dray-old")) == ("1", "old")
    assert await give_name(server, "old", "shop-db-1", "shop")
    assert server.find("shop-db-1") == "old"


@pytest.mark.parametrize("is_task", [False, True])
async def test_a_stopped_container_of_another_owner_keeps_the_name_and_is_reported(is_task):
    """The name is given once it has stayed free, so that the owner can replace its container."""
    server = Server()
    server.set_task(1)
    labels = server.containers["1"]["Labels"] | {"dray.project": "blog"} if is_task else {}
    server.add("other", "shop-db-1", labels, state="exited")
    assert not await server.namer.update()
    assert server.host.faults.list_conflicts() == (ContainerConflict("shop", "db", "shop-db-1"),)
    del server.containers["other"]
    assert not await server.namer.update()
    server.now_s += FREE_NAME_DELAY_S
    assert await server.namer.update()
    assert (server.find("shop-db-1"), server.host.faults.list_conflicts()) == ("1", ())


@pytest.mark.parametrize(
    ("labels", "mounts", "command", "is_killed"),
    [
        (REGULAR, (), "old", True),
        (REGULAR | {"com.docker.compose.service": "web"}, (), "nginx", True),  # on another node
        (REGULAR | {"com.docker.compose.service": "backup"}, (DATA,), "tar", False),  # not dray's
        (REGULAR | {"com.docker.compose.project": "wiki"}, (DATA,), "postgres", False),
        (NAMESAKE, (SOCKET, DIRECTORY | {"Source": "/opt/shop/uploads"}), "postgres", False),
        (NAMESAKE, (DATA,), "old", True),
        (NAMESAKE, (DIRECTORY,), "old", True),
        (ONE_OFF, (DATA, DIRECTORY), "pg_dump", False),
        (ONE_OFF, (DATA,), "postgres", True),
        (ONE_OFF, (DATA | {"RW": False},), "postgres", False),
        (COMPOSE, (DATA,), "tar", False),  # `docker run` of an image that Compose has built
        (COMPOSE, (DATA,), "postgres", True),
    ],
)
async def test_a_second_container_is_killed_and_reported_for_a_while(
    labels, mounts, command, is_killed
):
    """The task's own container has Compose's labels too, if Compose has built its image."""
    server = Server()
    server.set_task(1)
    server.add("old", "old", labels, *mounts, command=command)
    await server.guard.check()
    old = server.containers["old"]
    assert (old["State"], old.get("Policy")) == (
        ("exited", "no") if is_killed else ("running", None)
    )
    assert server.containers["1"]["State"] == "running"
    service = labels["com.docker.compose.service"]
    reported = (ContainerConflict("shop", service, "old", is_killed=True),) if is_killed else ()
    assert server.host.faults.list_conflicts() == reported
    server.now_s += guard.REPORTED_FOR_S
    await server.guard.check()
    assert not server.host.faults.list_conflicts()


@pytest.mark.parametrize(
    ("state", "import_node_id"),
    [
        (AttemptState.COMPLETED, node_id(1)),
        (AttemptState.RUNNING, node_id(2)),
        (AttemptState.RUNNING, None),
    ],
)
async def test_compose_may_run_without_a_task_and_where_nothing_was_imported(state, import_node_id):
    """On another node, a project of that name is not the imported one."""
    server = Server()
    server.parts = replace(server.parts, import_node_id=import_node_id)
    server.set_task(1, state)
    server.add("old", "old", REGULAR, DATA)
    await server.guard.check()
    assert server.containers["old"]["State"] == "running"


@pytest.mark.parametrize(
    ("state", "mount", "started_unix_s", "is_killed"),
    [
        pytest.param(AttemptState.RUNNING, DATA, 1.0, True, id="second"),
        pytest.param(AttemptState.STARTING, DATA, 1.0, False, id="the task waits for it"),
        pytest.param(AttemptState.RUNNING, DATA | {"Name": "other"}, 1.0, False, id="other files"),
        pytest.param(AttemptState.RUNNING, DATA, -1.0, False, id="from before the daemon"),
    ],
)
async def test_a_second_writer_is_killed_without_an_import(state, mount, started_unix_s, is_killed):
    """Whatever its program."""
    server = Server()
    server.parts, server.started_unix_s = ProjectParts("shop"), started_unix_s
    template = server.entry.template
    container = replace(template.container, mounts=(Mount(MountKind.VOLUME, "data", "/data"),))
    server.entry = replace(server.entry, template=replace(template, container=container))
    server.set_task(1, state)
    server.add("old", "old", REGULAR, mount, command="app")
    await server.guard.check()
    assert server.containers["old"]["State"] == ("exited" if is_killed else "running")
