"""A node inspects, stops and restarts Compose's containers, and never lets two write at once."""

from __future__ import annotations

import asyncio
import os
import time
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from dray.errors import FailedPrecondition, Unavailable
from dray.model import PublishedPort
from dray.node.features.takeovers import handover, inspection
from dray.node.runtime.interface import ContainerState
from dray.node.volumes.journals import files
from dray.node.volumes.journals.keeper import JournalKeeper
from dray.views import ComposeContainer
from tests.support.builders import CLUSTER_ID, a_slot
from tests.support.fakes.sqlite_containers import (
    CREATE_TABLE,
    SqliteRuntime,
    count_rows,
    insert,
    run_and_crash,
)

DB = ComposeContainer("db", "db", "db", 1, True, True, restart_policy="always")
WEB = replace(DB, container_id="web", name="web", service="web", stage=1)
LABELS = {"com.docker.compose.project": "shop", "com.docker.compose.oneoff": "False"}


class Server:
    """A `ComposeEngine` with two running containers, and the clock of their node."""

    def __init__(self, root):
        self.runtime = runtime = SqliteRuntime(root)
        self.calls, self.now_s, self.health, self.network = [], 0.0, "", "shop_default"
        self.images = {"sha256:old": {"Id": "sha256:old"}, "app": {"Id": "sha256:new"}}
        runtime.list_containers = AsyncMock(return_value=[])
        runtime.find_volume = AsyncMock(return_value=None)
        runtime.list_changed_paths = AsyncMock(return_value=("/app", "/app/.key"))
        self.agent = SimpleNamespace(has_adopted_containers=True, tasks=SimpleNamespace(states={}))
        self.journals = JournalKeeper(runtime, root / "journals", Mock())
        self.clock, self.cluster_id = self, CLUSTER_ID
        self.settings = SimpleNamespace(data_dir=root)
        self.add("db")
        self.add("web")

    def add(self, name):
        """Run another container."""
        self.runtime.create(name)
        self.runtime.set_running(name, True)

    def execute(self, command, containers=(DB, WEB)):
        """Carry out a command of the leader."""
        self.calls.clear()
        asyncio.run(getattr(handover.Handover(self, self, "shop", containers), command)())

    def read_setup(self):
        """Return what the leader learns of the first container."""
        return asyncio.run(inspection.inspect_containers(self, self, "shop"))[0].setup

    def monotonic_s(self):
        """Return the time."""
        return self.now_s

    async def sleep(self, duration_s):
        """Let time pass at once."""
        self.now_s += duration_s

    async def list_containers(self, label=""):
        """List all containers."""
        return [
            {"Id": name, "Names": [name], "Labels": LABELS, "State": container.state.name.lower()}
            for name, container in self.runtime.containers.items()
        ]

    async def inspect(self, name):
        """Describe one."""
        is_running = self.runtime.containers[name].state is ContainerState.RUNNING
        return {
            "Id": name,
            "Name": f"/{name}",
            "Image": "sha256:old",
            "State": {"Running": is_running, "Health": {"Status": self.health}},
            "Config": {"Image": "app", "Labels": LABELS, "Hostname": "0123456789ab"},
            "HostConfig": {"NetworkMode": self.network},
        }

    async def inspect_image(self, name):
        """Describe an image."""
        return self.images.get(name)

    async def set_restart_policy(self, name, policy):
        """Record the call."""
        self.calls.append(f"{policy} {name}")

    async def stop(self, name, _):
        """Stop a container."""
        self.calls.append(f"stop {name}")
        self.runtime.set_running(name, False)

    async def start(self, name):
        """Start a container."""
        self.calls.append(f"start {name}")
        self.runtime.set_running(name, True)


@pytest.fixture
def server(tmp_path, monkeypatch):
    """A server whose containers have no database of their own."""
    monkeypatch.setattr(files, "find_layer", lambda _: "")
    monkeypatch.setattr(inspection, "find_layer_databases", AsyncMock(return_value=()))
    return Server(tmp_path)


def test_containers_stop_before_their_dependencies_and_start_after_them(server):
    """No reboot starts them in between, and one that was stopped stays stopped."""
    server.execute("stop")
    assert server.calls == ["no db", "no web", "stop web", "stop db"]
    server.execute("resume")
    assert server.calls == ["always db", "always web", "start db", "start web"]
    server.execute("resume", [replace(DB, is_running=False)])
    assert server.calls == ["always db"]


def test_nothing_is_stopped_if_the_project_has_changed_since_the_plan(server):
    """A volume is gone, or Compose has started another container."""
    with pytest.raises(FailedPrecondition, match="no longer exists"):
        server.execute("stop", [replace(DB, adopted_volumes=(("shop_data", "data"),)), WEB])
    server.add("db-2")
    with pytest.raises(FailedPrecondition, match="has started db-2"):
        server.execute("stop")
    assert server.calls == []


def test_a_stop_fails_if_a_container_runs_afterwards(server):
    """As when a systemd unit starts it again."""
    server.stop = AsyncMock()
    with pytest.raises(FailedPrecondition, match="started again"):
        server.execute("stop")


def test_a_stopped_container_that_is_still_listed_as_running_fails_no_import(server):
    """A slow engine updates its list only after the stop has returned."""
    server.list_containers = AsyncMock(return_value=asyncio.run(server.list_containers()))
    server.execute("stop")
    assert server.calls[-2:] == ["stop web", "stop db"]


@pytest.mark.parametrize("evidence", ["unknown", "task", "container"])
def test_compose_does_not_resume_while_a_task_may_run(server, evidence):
    """The leader may have given this node up."""
    task = SimpleNamespace(slot=a_slot(), is_finished=False)
    container = SimpleNamespace(identity=task, state=ContainerState.PAUSED)
    server.agent.has_adopted_containers = evidence != "unknown"
    server.agent.tasks.states = {1: task} if evidence == "task" else {}
    server.runtime.list_containers.return_value = [container] * (evidence == "container")
    with pytest.raises(FailedPrecondition) as refusal:
        server.execute("resume")
    assert (refusal.value.retryable, server.calls) == (True, [])


@pytest.mark.parametrize("health", ["", "healthy"])
def test_resume_returns_only_when_the_published_ports_are_open(server, monkeypatch, health):
    """Also if a health check passes earlier."""
    listening = AsyncMock(side_effect=lambda _: (80,) if server.now_s >= 3 else ())
    monkeypatch.setattr(handover, "read_listening_ports", listening)
    server.health = health
    server.execute("resume", [replace(WEB, listening_ports=(80,), ports=(PublishedPort(80),))])
    assert 3 <= server.now_s < 4


def test_resume_reports_a_container_that_does_not_serve(server):
    """It stays unhealthy, or exits."""
    server.health = "unhealthy"
    with pytest.raises(FailedPrecondition, match="does not serve"):
        server.execute("resume", [DB])
    server.execute("stop")
    server.health, server.start = "", AsyncMock()
    with pytest.raises(FailedPrecondition, match="db has exited"):
        server.execute("resume")


def test_the_commits_in_a_journal_survive_the_import_and_its_undo(server):
    """Neither program closes its database."""
    runtime = server.runtime
    run_and_crash(runtime.locate("db"), CREATE_TABLE + insert(20))
    server.execute("stop")
    server.execute("stop")
    server.add("task")
    asyncio.run(server.journals.track("task"))
    run_and_crash(runtime.locate("task"), insert(5))
    runtime.set_running("task", False)
    server.execute("resume")
    assert count_rows(runtime.locate("db")) == 25


def test_a_journal_that_cannot_be_read_returns_the_project_with_it(server):
    """The project is down by then, so the step is not repeated."""
    run_and_crash(server.runtime.locate("db"), CREATE_TABLE + insert(20))
    server.runtime.archive_error = Unavailable("input/output error")
    with pytest.raises(FailedPrecondition, match="cannot save the journal") as refusal:
        server.execute("stop")
    server.execute("resume")
    assert (refusal.value.retryable, count_rows(server.runtime.locate("db"))) == (False, 20)


def test_an_undo_takes_away_the_journal_that_an_earlier_release_left(server):
    """Tasks have written to the database since."""
    runtime = server.runtime
    run_and_crash(runtime.locate("db"), CREATE_TABLE + insert(20))
    runtime.set_running("db", False)
    run_and_crash(runtime.database, f"{insert(9, 900)} pragma wal_checkpoint(truncate)")
    os.utime(runtime.database, (time.time() + 60,) * 2)
    server.execute("resume")
    assert count_rows(runtime.locate("db")) == 9


def test_a_lost_image_is_reported_with_the_one_that_has_its_tag(server):
    """Under containerd's image store, a rebuild drops the image of a running container."""
    seen = []
    for name in ("none", "sha256:old", "app"):
        server.images.pop(name, None)
        setup = server.read_setup()
        seen.append((setup.image_id, setup.is_image_lost))
    assert seen == [("sha256:old", False), ("sha256:new", True), ("", True)]


def test_only_a_containers_own_host_name_is_reported(server):
    """A shared one stays as it is."""
    assert server.read_setup().hostname == "0123456789ab"
    for server.network in ("host", "container:abc"):
        assert server.read_setup().hostname == ""


@pytest.mark.parametrize("error", [TimeoutError(), Unavailable("not readable")])
def test_a_failed_search_for_databases_is_reported_as_unknown(server, error):
    """The leader refuses that like a database."""
    inspection.find_layer_databases.return_value = [SimpleNamespace(path="/srv/app.db")]
    assert server.read_setup().unmounted_databases == ("/srv/app.db",)
    inspection.find_layer_databases.side_effect = error
    assert server.read_setup().inspection_error


def test_a_containers_changed_files_are_reported(server):
    """The plan of the import names them."""
    assert server.read_setup().changed_files.paths == ("/app/.key",)
