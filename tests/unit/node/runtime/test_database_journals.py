"""The commits in the journal of a mounted SQLite file outlive their container."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import shutil
import time
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from dray.clock import SystemClock
from dray.errors import NotFound, Unavailable
from dray.model import (
    ContainerSpec,
    ImageOptions,
    Mount,
    MountKind,
    NetworkMount,
    ProjectParts,
    VolumeOptions,
)
from dray.node.agent.core.container_request import AttemptSpec, build_container_request
from dray.node.agent.core.stop_gate import StopCause, decide_stop
from dray.node.agent.core.task import TaskState
from dray.node.agent.tasks.damaged_containers import DamagedContainers
from dray.node.agent.tasks.replaced_containers import ReplacedContainers
from dray.node.agent.tasks.task_steps import TaskStepExecutor
from dray.node.runtime.interface import ContainerNetwork, ContainerState
from dray.node.volumes.journals import core, files, records
from dray.node.volumes.journals.keeper import JournalKeeper, list_file_mounts
from tests.support.clusters.node_agent import CLUSTER, IMAGE, a_task, an_entry
from tests.support.fakes.engine import FakeEngine
from tests.support.fakes.runtime import FakeRuntime
from tests.support.fakes.sqlite_containers import (
    CREATE_TABLE,
    SqliteRuntime,
    count_rows,
    insert,
    run_and_crash,
)

# It does not fit in the cache, so SQLite writes pages before the commit.
UNFINISHED = "pragma cache_size=2; begin; update t set n = randomblob(900);"
UNFINISHED += insert(40, 3000)
ROWS = f"pragma synchronous=off; create table t(n); {insert(60, 900)}"
WAL = "pragma journal_mode=wal;"


class Node(SqliteRuntime):
    """A node whose daemon restarts before each step."""

    @property
    def keeper(self):
        """A keeper that knows only what is stored."""
        keeper = JournalKeeper(self, self.root / "journals", Mock())
        keeper.load()
        return keeper

    def start(self, name, script=""):
        """Start a container as a task does."""
        self.create(name)
        self.warning = asyncio.run(self.keeper.prepare_start(name))
        self.set_running(name, True)
        asyncio.run(self.keeper.track(name))
        if script:
            run_and_crash(self.locate(name), script)

    def copy_volume(self):
        """Return another node with a backup or a replica."""

        async def prepare(keeper):
            await (await keeper.prepare_copy([str(self.database.parent)]))()

        asyncio.run(prepare(self.keeper))
        shutil.copytree(self.database.parent, self.root / "other/volume")
        return Node(self.root / "other")

    def count_stale(self):
        """Return how many journals were set aside, and are named in the last task's warning."""
        return sum(str(path) in self.warning for path in self.root.glob("journals/stale/*"))


@pytest.fixture(params=["/", ""], ids=["layer", "engine"])
def node(request, tmp_path, monkeypatch):
    """A node that can read the layers of its containers, or must ask the engine."""
    monkeypatch.setattr(files, "find_layer", lambda _: request.param)
    return Node(tmp_path)


def set_time(path, offset_s):
    """Date a file relative to now."""
    os.utime(path, (time.time() + offset_s,) * 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    "script",
    [
        WAL + ROWS + UNFINISHED,
        f"pragma page_size=512; {WAL} {ROWS} pragma wal_checkpoint(restart); {insert(3)}",
        f"pragma page_size=65536; {WAL} create table t(n); {insert(3)}",
        f"{WAL} {ROWS} pragma wal_checkpoint(truncate); drop table t; vacuum;",
        ROWS + UNFINISHED,
        f"{ROWS} pragma synchronous=normal; {UNFINISHED}",
        f"pragma journal_mode=persist; {ROWS}",
    ],
    ids=["wal", "restarted", "large pages", "shrunk", "rollback", "segments", "committed"],
)
@pytest.mark.parametrize("damage", ["none", "cut", "zeroed"])
def test_recovery_gives_the_same_bytes_as_sqlite(tmp_path, script, damage):
    """Also for a journal whose last write was torn."""
    run_and_crash(tmp_path / "app.db", script)
    [path] = [*tmp_path.glob("*-wal"), *tmp_path.glob("*-journal")]
    if damage != "none":
        path.write_bytes(path.read_bytes()[:-300] + bytes(300 * (damage == "zeroed")))
    ours = shutil.copy(tmp_path / "app.db", tmp_path / "ours")
    with path.open("rb") as journal, ours.open("r+b") as database:
        if recovery := core.parse_journal(files.make_reader(journal)):
            files.apply_journal(recovery, journal, database)
    assert (recovery is None) == ("persist" in script)
    run_and_crash(tmp_path / "app.db", "pragma schema_version; pragma wal_checkpoint(truncate)")
    assert ours.read_bytes() == (tmp_path / "app.db").read_bytes()


@pytest.mark.parametrize("mode", [WAL, ""])
def test_the_next_container_has_all_commits_and_no_unfinished_transaction(node, mode):
    """The file was empty at first, and no daemon saw the container exit."""
    node.start("a", mode + ROWS + UNFINISHED)
    node.set_running("a", False)
    node.start("b", insert(5))
    node.set_running("b", False)
    asyncio.run(node.keeper.recover("b"))
    assert count_rows(node.database) == count_rows(node.locate("a")) == 65
    assert (list(node.root.glob("journals/*")), node.warning) == ([], "")


@pytest.mark.parametrize("how", ["renamed", "overwritten", "backdated", "after the exit"])
def test_a_journal_is_set_aside_when_its_database_was_restored(node, how):
    """It would corrupt the restored file."""
    run_and_crash(backup := node.root / "backup", ROWS)
    node.start("a", CREATE_TABLE + insert(20))
    node.set_running("a", False)
    if how == "renamed":
        backup.rename(node.database)
    else:
        shutil.copyfile(backup, node.database)
        set_time(node.database, -60 if how == "backdated" else 60)
    if how == "overwritten":
        node.containers["a"] = replace(node.containers["a"], finished_unix_s=time.time() + 90)
    node.start("b")
    assert (count_rows(node.locate("b")), node.count_stale()) == (60, 1)


@pytest.mark.parametrize("cause", ["checkpoint", "power cut"])
def test_a_database_that_is_newer_than_its_journal_may_still_need_it(node, cause, monkeypatch):
    """A checkpoint was interrupted, or the journal's time never reached the disk."""
    node.start("a", CREATE_TABLE + insert(20, 900))
    set_time(f"{node.locate('a')}-wal", -60)
    set_time(node.database, 0)
    if cause == "checkpoint":
        with open(f"{node.locate('a')}-wal", "rb") as journal, node.database.open("r+b") as file:
            recovery = core.parse_journal(files.make_reader(journal))
            files.apply_journal(replace(recovery, pages=recovery.pages[-1:]), journal, file)
    else:
        monkeypatch.setattr(records, "read_boot_id", lambda: "another")
    node.set_running("a", False)
    node.start("b")
    assert count_rows(node.locate("b")) == 20


def test_a_returning_node_leaves_a_shared_file_that_has_changed(node, monkeypatch):
    """Its service has failed over, and the old pages would corrupt the live database."""
    node.start("a", CREATE_TABLE + insert(20))
    set_time(f"{node.locate('a')}-wal", -60)
    run_and_crash(node.database, f"{insert(7)} pragma wal_checkpoint(truncate)")
    share = NetworkMount(str(node.database.parent), "nfs4 nas:/data")
    monkeypatch.setattr(files, "parse_network_mounts", lambda _: (share,))
    monkeypatch.setattr(records, "read_boot_id", lambda: "another")
    node.set_running("a", False)
    node.start("b")
    assert (count_rows(node.locate("b")), node.count_stale()) == (7, 1)


@pytest.mark.parametrize("is_copy", [False, True])
def test_a_start_waits_for_an_interrupted_recovery(node, monkeypatch, is_copy):
    """The half-written file does not pass for one that a user has changed."""
    node.start("a", CREATE_TABLE + insert(20, 900))
    if is_copy:
        node = node.copy_volume()
    else:
        node.set_running("a", False)
    apply_journal = files.apply_journal

    def fail(recovery, *opened):
        apply_journal(replace(recovery, pages=recovery.pages[-1:]), *opened)
        set_time(node.database, 60)
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(files, "apply_journal", fail)
    with pytest.raises(Unavailable, match="No space"):
        node.start("b")
    monkeypatch.setattr(files, "apply_journal", apply_journal)
    node.start("c")
    assert count_rows(node.locate("c")) == 20


def test_an_unreadable_container_holds_its_file_until_it_is_removed(tmp_path, monkeypatch):
    """The engine says "not found" for every path if the source of a mount is missing."""
    monkeypatch.setattr(files, "find_layer", lambda _: "")
    node = Node(tmp_path)
    node.start("a", CREATE_TABLE + insert(20))
    node.set_running("a", False)
    node.archive_error = NotFound("no such file")
    with pytest.raises(Unavailable, match="cannot save the journal"):
        node.start("b")
    del node.containers["a"]
    node.start("c")
    assert count_rows(node.locate("c")) == 0


@pytest.mark.parametrize("mode", [WAL, ""])
def test_a_copy_of_the_volume_has_the_commits_of_a_running_container(node, mode):
    """Further containers on the file neither remove that copy nor apply it to the live file."""
    node.start("a", mode + ROWS + UNFINISHED)
    node.start("idle")
    before = node.database.read_bytes()
    other = node.copy_volume()
    node.start("later")
    other.start("b")
    assert (count_rows(other.locate("b")), node.database.read_bytes()) == (60, before)
    assert os.listdir(other.database.parent) == ["app.db"]


def test_a_copied_journal_is_not_applied_to_another_database(node):
    """As when a user replaces the file after a restore."""
    node.start("a", CREATE_TABLE + insert(20))
    other = node.copy_volume()
    other.database.unlink()
    run_and_crash(other.database, ROWS)
    other.start("b")
    assert (count_rows(other.locate("b")), other.count_stale()) == (60, 1)


def test_a_journal_that_is_a_link_is_not_followed(node):
    """It names a file of the container, not of the node."""
    node.start("a", CREATE_TABLE + insert(20))
    journal = node.root / "a/app.db-wal"
    journal.symlink_to(journal.rename(node.root / "elsewhere"))
    node.set_running("a", False)
    node.start("b")
    assert (count_rows(node.database), journal.stat().st_size > 0) == (0, True)


def test_links_in_a_target_are_resolved_inside_the_container(tmp_path):
    """Images often link `/app` to another directory."""
    (tmp_path / "app").symlink_to("/opt/../current")
    (tmp_path / "current").symlink_to("../../srv")
    assert files.resolve_links(str(tmp_path), "/app/app.db") == "/srv/app.db"


def test_only_files_whose_journal_is_in_the_container_are_recorded():
    """An engine before Docker 26 gets the file of a volume as a bind mount."""
    recorded = [
        Mount(MountKind.BIND, "/var/lib/docker/volumes/v/_data/a.db", "/srv/a.db"),
        Mount(MountKind.VOLUME, "v", "/srv/b.db", volume=VolumeOptions(subpath="b.db")),
    ]
    others = [
        Mount(MountKind.BIND, "/c.db", "/srv/c.db", read_only=True),
        Mount(MountKind.VOLUME, "data", "/data"),
        Mount(MountKind.BIND, "/d.db", "/data/d.db"),
    ]
    spec = ContainerSpec(ImageOptions("app"), mounts=(*recorded, *others))
    assert list_file_mounts(spec) == recorded


async def test_a_task_does_not_start_end_or_lose_its_container_before_the_recovery(tmp_path):
    """A move begins when the task has ended."""
    clock, others, journals = SystemClock(), AsyncMock(), AsyncMock()
    journals.prepare_start.side_effect = journals.recover.side_effect = Unavailable("disk full")
    runtime = FakeRuntime(FakeEngine(clock.unix_s, images=[IMAGE]))
    others.fill_erased_secrets = lambda _: contextlib.nullcontext([])
    others.damaged = DamagedContainers(runtime, tmp_path, clock, Mock())
    others.replaced = ReplacedContainers(runtime, Mock(), tmp_path, tuple, Mock())
    steps = TaskStepExecutor(
        runtime, others, others, others, clock, Mock(), others, others, journals=journals
    )
    entry = an_entry(mounts=(Mount(MountKind.BIND, "/srv/app.db", "/app.db"),))
    work = AttemptSpec(CLUSTER, "n1", a_task(), entry, ProjectParts("shop"), 1)
    request = build_container_request(work, ContainerNetwork(), mounts=(), shared={})
    container_id = (await runtime.create(request)).container_id
    state = TaskState(work.task.task_id, work.task.slot, container_id=container_id)
    with pytest.raises(Unavailable, match="disk full"):
        await steps.start(work, state)
    journals.prepare_start = AsyncMock(return_value="may lack commits")
    assert (await steps.start(work, state)).warning == "may lack commits"
    for _ in ("running", "exited"):
        with pytest.raises(Unavailable, match="disk full"):
            await steps.stop(work, state, decide_stop(StopCause.ORDERED))
    with pytest.raises(Unavailable, match="disk full"):
        await steps.clean_up_task(work, state)
    assert (await runtime.inspect(container_id)).state is ContainerState.EXITED
