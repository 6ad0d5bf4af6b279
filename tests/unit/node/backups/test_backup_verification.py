"""Restored data is checked in a container that is isolated from the task, and always removed."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import stat
from pathlib import Path

import pytest

from dray.clock import ManualClock
from dray.cluster.verification import FAILED_START_KEY
from dray.errors import FailedPrecondition
from dray.model import (
    AttemptState,
    ContentKind,
    ContentRef,
    FileMount,
    Health,
    Healthcheck,
    HealthcheckKind,
    Mount,
    MountKind,
    ProjectParts,
    VolumeOptions,
    VolumeSpec,
)
from dray.node.agent.tasks.contents import Content
from dray.node.features.volumes.backups.health_check import (
    check_restored_data,
    is_database_server,
    remove_leftover_containers,
)
from dray.node.runtime.interface import LogStream
from tests.support.clusters.node_agent import CLUSTER, IMAGE, Rig, a_task, an_entry, task_id
from tests.support.fakes.engine import FakeEngine
from tests.support.fakes.runtime import FakeRuntime

DATA = Mount(MountKind.VOLUME, "data", "/data")
SECRET = ContentRef(ContentKind.SECRET, "key", "shop_key", hashlib.sha256(b"hunter2").digest(), 7)
PARTS = ProjectParts(
    "shop",
    volumes=(VolumeSpec("data", "shop_data"), VolumeSpec("other", "shop_other")),
    creatable_volumes=("shop_data", "shop_other"),
    contents=(SECRET,),
)


class ScriptedClock(ManualClock):
    """Calls a function with the elapsed seconds instead of waiting."""

    def __init__(self, on_sleep) -> None:
        super().__init__(monotonic_s=0.0)
        self._on_sleep = on_sleep

    async def sleep(self, duration_s: float) -> None:
        """Advance at once."""
        self._advance_to(self.monotonic_s() + duration_s)
        await self._on_sleep(self.monotonic_s())


class Node(Rig):
    """A node whose image has a health check, with a restored directory."""

    def __init__(self, directory: Path) -> None:
        self.engine = FakeEngine(lambda: 1.0, images=[IMAGE])
        self.engine.image_healthchecks[IMAGE] = Healthcheck(HealthcheckKind.EXEC, ("check",))
        super().__init__(directory / "node", lambda: FakeRuntime(self.engine))
        self.leader.contents["key"] = Content(b"hunter2")
        self.restored = directory / "restored"
        (self.restored / "pg").mkdir(parents=True)
        (self.restored / "pg/table").write_text("rows")
        (self.restored / "empty/lost+found").mkdir(parents=True)
        (self.restored / "outside").symlink_to(self.folder)
        self.engine.host_paths |= {str(self.restored), f"{self.restored}/pg"}
        self.trial_request = None

    @property
    def trials(self):
        """The containers that belong to no task."""
        containers = self.engine.containers.values()
        return [trial for trial in containers if trial.request.identity.cluster_id != CLUSTER]

    @contextlib.asynccontextmanager
    async def run_service(self, *mounts: Mount):
        """Assign a task; at the end, assert that nothing of a trial is left."""
        secret = FileMount("key", "/key", str(os.getuid()), str(os.getgid()))
        async with self.daemon():
            entry = an_entry(mounts=mounts or (DATA,), secrets=(secret,))
            await self.assign(a_task(), entries=(entry,), parts=PARTS)
            await self.until(
                lambda: self.report() and self.report().state >= AttemptState.RUNNING, "an attempt"
            )
            volumes = set(self.engine.volumes)
            yield
            assert not self.trials
            assert set(self.engine.volumes) == volumes
            owners = await asyncio.to_thread(os.listdir, self.folder / "run/secrets")
            assert set(owners) <= {task_id(1)}

    async def become_healthy(self, _: float) -> None:
        """Let the trial's check pass."""
        self.trial_request = self.trials[0].request
        self.trials[0].health = Health.HEALTHY

    async def check(self, on_sleep=None, *, origin: str = "shop_data") -> str:
        """Check the restored directory."""
        return await check_restored_data(
            self.agent,
            self.connect(),
            ScriptedClock(on_sleep or self.become_healthy),
            task_id=task_id(1),
            directories={origin: str(self.restored)},
        )


@pytest.fixture
def node(tmp_path: Path) -> Node:
    """A node without tasks."""
    return Node(tmp_path)


@pytest.fixture
def live(tmp_path: Path) -> Path:
    """A directory of the node with files of each kind."""
    for name in ("plain", "sockets/deep"):
        (tmp_path / "live" / name).mkdir(parents=True)
    (tmp_path / "live/file").write_text("setting")
    os.mknod(tmp_path / "live/sockets/deep/api", stat.S_IFSOCK)
    return tmp_path / "live"


async def test_verification_fails_if_the_container_initializes_a_new_database(node: Node) -> None:
    """One that the restored data already has passes."""

    async def initialize(elapsed_s: float) -> None:
        await asyncio.to_thread((node.restored / "pg/PG_VERSION").write_text, "17")
        await node.become_healthy(elapsed_s)

    async with node.run_service():
        with pytest.raises(FailedPrecondition, match="has no PostgreSQL database"):
            await node.check(initialize)
        assert "became healthy" in await node.check(initialize)


async def test_only_restored_data_is_writable_and_no_socket_is_mounted(node: Node, live) -> None:
    """Read-only mounts stay, unless a socket is in them."""
    node.engine.volume_directories["shop_other"] = str(live / "sockets")
    async with node.run_service(
        DATA,
        Mount(MountKind.VOLUME, "other", "/volume"),
        Mount(MountKind.VOLUME, "other", "/volume-with-socket", read_only=True),
        Mount(MountKind.BIND, f"{live}/plain", "/writable"),
        Mount(MountKind.BIND, f"{live}/plain", "/read-only", read_only=True),
        Mount(MountKind.BIND, f"{live}/file", "/file"),
        Mount(MountKind.BIND, f"{live}/sockets", "/sockets", read_only=True),
        Mount(MountKind.BIND, f"{live}/sockets/deep/api", "/socket", read_only=True),
    ):
        node.engine.host_paths |= {f"{live}/plain", f"{live}/file"}
        assert await node.check() == "shop/web became healthy on it after 0.2 s"
    assert {m.target: (m.source, m.read_only) for m in node.trial_request.spec.mounts} == {
        "/data": (str(node.restored), False),
        "/read-only": (f"{live}/plain", True),
        "/file": (f"{live}/file", True),
        **dict.fromkeys(("/volume", "/volume-with-socket", "/writable", "/sockets"), ("", False)),
    }


async def test_a_subpath_is_taken_from_the_restored_data(node: Node) -> None:
    """The task need not be running: this engine is too old for a subpath."""
    async with node.run_service(Mount(DATA.kind, "data", "/d", volume=VolumeOptions(subpath="pg"))):
        await node.check()
    assert [m.source for m in node.trial_request.spec.mounts] == [f"{node.restored}/pg"]


async def test_a_backup_check_mounts_a_restored_anonymous_volume(node: Node) -> None:
    """Its name is not in the spec."""
    node.engine.image_volumes[IMAGE] = ("/declared",)
    async with node.run_service():
        await node.check(origin=next(name for name in node.engine.volumes if "anonymous" in name))
    assert node.trial_request.spec.mounts[0].target == "/declared"


@pytest.mark.parametrize(
    ("subpath", "problem"),
    [("outside", "leads out"), ("..", "leads out"), ("gone", "is missing"), ("empty", "no files")],
)
async def test_a_subpath_without_restored_files_is_refused(node: Node, subpath, problem) -> None:
    """A program would initialize an empty directory, and pass."""
    mount = Mount(DATA.kind, "data", "/data", volume=VolumeOptions(subpath=subpath))
    async with node.run_service(mount):
        with pytest.raises(FailedPrecondition, match=problem):
            await node.check()


async def test_only_the_files_of_a_database_server_are_started(node: Node) -> None:
    """An application may need other services, also if it has an SQLite file."""
    directories = {"shop_data": str(node.restored)}
    async with node.run_service():
        await asyncio.to_thread((node.restored / "app.db").write_bytes, b"SQLite format 3\0" * 64)
        assert not await is_database_server(node.agent, task_id(1), directories)
        await asyncio.to_thread((node.restored / "app.db").unlink)
        await asyncio.to_thread((node.restored / "pg/PG_VERSION").write_text, "17")
        assert await is_database_server(node.agent, task_id(1), directories)


async def test_a_database_without_a_health_check_must_keep_running(node: Node) -> None:
    """The plain file is verified too."""

    def exit_after(duration_s: float):
        async def on_sleep(elapsed_s: float) -> None:
            if elapsed_s > duration_s:
                node.engine.end(node.trials[0].container_id, 1)

        return on_sleep

    node.engine.image_healthchecks.clear()
    async with node.run_service():
        assert "ran on it for 10 s" in await node.check(exit_after(11.0))
        with pytest.raises(FailedPrecondition, match="exited with code 1") as caught:
            await node.check(exit_after(9.0))
        assert FAILED_START_KEY in caught.value.context


async def test_verification_is_refused_without_the_mount_or_task(node: Node) -> None:
    """The service does not mount the data, or has left the node."""
    async with node.run_service():
        with pytest.raises(FailedPrecondition, match="does not mount shop_other"):
            await node.check(origin="shop_other")
        await node.assign()
        with pytest.raises(FailedPrecondition, match="no longer on this node"):
            await node.check()


async def test_an_unhealthy_trial_container_fails_verification_only_at_the_timeout(
    node: Node,
) -> None:
    """Crash recovery takes minutes. The error has the check's output."""

    def recover_after(duration_s: float):
        async def on_sleep(elapsed_s: float) -> None:
            trial = node.trials[0]
            trial.health = Health.HEALTHY if elapsed_s > duration_s else Health.UNHEALTHY
            trial.check_failure = "exit code 1: in recovery"

        return on_sleep

    async with node.run_service():
        assert "after 300.2 s" in await node.check(recover_after(300.1))
        with pytest.raises(FailedPrecondition, match=r"within 10m; .* exit code 1: in recovery"):
            await node.check(recover_after(601.0))


async def test_a_failed_verification_quotes_no_secret(node: Node) -> None:
    """Its error is stored, and goes into events and alerts."""

    async def fail(_: float) -> None:
        trial = node.trials[0]
        if not trial.log:
            node.engine.write_log(trial.container_id, LogStream.STDERR, b"tried hunter2")
            node.engine.fail_check(trial.container_id, 1, "rejected hunter2")

    async with node.run_service():
        with pytest.raises(FailedPrecondition, match=r"(?s)rejected \(hidden.*tried \(hidden"):
            await node.check(fail)


async def test_verification_fails_if_the_container_exits_just_after_becoming_healthy(
    node: Node,
) -> None:
    """A weak check passes before the program has read its data."""

    async def crash(elapsed_s: float) -> None:
        await node.become_healthy(elapsed_s)
        if elapsed_s > 1:
            node.engine.write_log(node.trials[0].container_id, LogStream.STDERR, b"bad page")
            node.engine.end(node.trials[0].container_id, 3)

    async with node.run_service():
        with pytest.raises(FailedPrecondition, match=r"exited with code 3 .*\n  bad page"):
            await node.check(crash)


async def test_verification_secrets_survive_removal_of_the_task(node: Node) -> None:
    """They are its own files."""

    async def remove_task(elapsed_s: float) -> None:
        await node.assign()
        await node.gone()
        await node.become_healthy(elapsed_s)
        ((path, _),) = node.trial_request.files
        assert await asyncio.to_thread(Path(path).read_bytes) == b"hunter2"

    async with node.run_service():
        await node.check(remove_task)


async def test_cancelling_a_check_waits_for_the_container_creation_in_flight(
    node: Node, monkeypatch
) -> None:
    """The engine completes a request whose caller has gone."""
    create = FakeRuntime.create
    has_created = False

    async def cancel_and_create(runtime, request):
        nonlocal has_created
        checking.cancel()
        created = await create(runtime, request)
        checking.cancel()
        has_created = True
        return created

    async with node.run_service():
        monkeypatch.setattr(FakeRuntime, "create", cancel_and_create)
        checking = asyncio.create_task(node.check())
        with pytest.raises(asyncio.CancelledError):
            await checking
        assert has_created


async def test_a_leftover_trial_container_is_no_orphan_and_cleanup_removes_it(node: Node) -> None:
    """It is no orphan, and the task's own container stays."""
    async with node.run_service():
        await node.check()
    runtime = node.connect()
    await runtime.start((await runtime.create(node.trial_request)).container_id)
    async with node.daemon() as agent:
        await agent.endpoints_published.wait()
        assert (list(agent.tasks.states), agent.tasks.orphan_ids) == ([task_id(1)], frozenset())
        await remove_leftover_containers(runtime, CLUSTER)
    assert list(node.engine.containers) == [agent.tasks.states[task_id(1)].container_id]
