"""A node leaves its cluster without data loss, and the command can be retried."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest

from dray.errors import DeadlineExceeded, FailedPrecondition, InvalidRequest, Unavailable
from dray.host import leaving
from dray.host.layout import HostLayout
from dray.host.leaving import (
    EtcdMembership,
    LeaveActions,
    LeaveOptions,
    NodeRegistration,
    existing_dray_paths,
    leave_cluster,
    remove_dray_files,
    unused_path_for_kept_data,
)
from dray.utils.environment_file import read_environment_file

ALL = [
    *("drain", "remove", "leave the store"),
    *("stop docker-api", "stop node", "stop scheduler", "stop etcd"),
    *("clean up", "put back", "remove files"),
]


@pytest.fixture(autouse=True)
def _no_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    """Look for tasks again at once."""
    monkeypatch.setattr(leaving, "POLL_INTERVAL_S", 0.0)


@dataclass(frozen=True)
class Done:
    """What a clean-up has done."""

    containers_removed: int = 3
    volumes_kept: Sequence[str] = ()
    volumes_removed: int = 0


@dataclass
class Machine:
    """A machine with its cluster, which writes down what is done to it, and fails where told."""

    fails_at: str = ""
    staying: str = ""
    data: str = ""
    last_manager: str = ""
    moving: list[Sequence[str]] = field(default_factory=list)
    volumes: Sequence[str] = ()
    did: list[str] = field(default_factory=list)
    said: list[str] = field(default_factory=list)

    def do(self, what: str) -> None:
        """Write down one step, or fail in it."""
        if what == self.fails_at:
            raise Unavailable(f"{what} fails")
        self.did.append(what)

    async def describe_unmovable_tasks(self) -> str:
        """Return what the registry says."""
        return self.staying

    async def describe_quorum_risk(self) -> str:
        """Return what the store says."""
        return self.last_manager

    async def drain(self) -> None:
        """Be drained."""
        self.do("drain")

    async def describe_withdrawal(self) -> str:
        """No visitors are sent here."""
        return ""

    async def list_task_service_names(self) -> Sequence[str]:
        """Return fewer tasks each time."""
        return self.moving.pop(0) if self.moving else ()

    async def list_replicated_volumes(self) -> Sequence[str]:
        """Return the volumes that never move."""
        return self.volumes

    async def check_data(self) -> None:
        """Refuse if the node has data."""
        if self.data:
            raise FailedPrecondition(self.data)

    async def remove(self, *, keep_data: bool) -> None:
        """Be removed from the registry."""
        if keep_data:
            await self.check_data()
        self.do("remove")

    async def leave(self) -> None:
        """Leave the store."""
        self.do("leave the store")

    async def stop(self, name: str) -> None:
        """End a daemon."""
        self.do(f"stop {name}")

    async def clean_up(self) -> Done:
        """Remove containers and network."""
        self.do("clean up")
        return Done()

    async def restore_engine_settings(self) -> str:
        """Say that Docker's settings have changed since."""
        self.do("put back")
        return "daemon.json stays"

    def parts(self, *, is_reached: bool = True) -> LeaveActions:
        """Return it as `leave_cluster` takes it."""
        registry: NodeRegistration | None = self if is_reached else None
        store: EtcdMembership = self
        files = lambda: self.do("remove files")  # noqa: E731
        return LeaveActions(
            registry,
            store,
            self.stop,
            self.clean_up,
            self.restore_engine_settings,
            files,
            self.said.append,
            remove_node_by_force=(lambda: self.remove(keep_data=False)) if is_reached else None,
        )


async def test_leaving_moves_tasks_first_and_removes_files_last() -> None:
    """Tasks first, files last; the person hears what it waits for."""
    machine = Machine(moving=[["shop/web", "shop/db", "shop/web"]])
    assert await leave_cluster(machine.parts(), LeaveOptions()) == Done()
    assert machine.did == ALL
    assert machine.said[0] == "waiting for 3 tasks (shop/db, shop/web) to move away"
    assert machine.said[-1] == "daemon.json stays"


@pytest.mark.parametrize("step", ALL)
async def test_a_failed_step_stops_leaving_and_a_retry_runs_all_steps(step: str) -> None:
    """Nothing behind a failure is done; the same command then does all the rest."""
    machine = Machine(fails_at=step)
    with pytest.raises(Unavailable):
        await leave_cluster(machine.parts(), LeaveOptions())
    assert machine.did == ALL[: ALL.index(step)]
    machine.fails_at = ""
    machine.did.clear()
    await leave_cluster(machine.parts(), LeaveOptions())
    assert machine.did == ALL


@pytest.mark.parametrize(
    "machine",
    [Machine(staying="1 task stays"), Machine(last_manager="it is the only manager")],
    ids=["a task", "the cluster"],
)
async def test_the_last_manager_or_a_node_with_unmovable_tasks_needs_force_to_leave(
    machine: Machine,
) -> None:
    """Nothing has changed then; with --force it leaves, and waits for nothing."""
    with pytest.raises(FailedPrecondition, match="--force"):
        await leave_cluster(machine.parts(), LeaveOptions())
    assert machine.did == []
    machine.fails_at = "leave the store"
    await leave_cluster(machine.parts(), LeaveOptions(is_forced=True))
    assert machine.did == [step for step in ALL if step not in ("drain", "leave the store")]
    assert any("not be removed from etcd: leave the store fails" in line for line in machine.said)


async def test_a_drain_timeout_leaves_the_node_drained() -> None:
    """After the time limit the node stays drained, and whoever waited knows for what."""
    machine = Machine(moving=[["shop/db"]] * 100)
    with pytest.raises(DeadlineExceeded, match="still has 1 task \\(shop/db\\); it stays drained"):
        await leave_cluster(machine.parts(), LeaveOptions(timeout_s=0.0))
    assert machine.did == ["drain"]


async def test_leaving_times_out_while_a_replicated_volume_is_still_on_the_node() -> None:
    """They are sent when its tasks have gone."""
    machine = Machine(volumes=["shop/pgdata"])
    with pytest.raises(DeadlineExceeded, match="still has the volume shop/pgdata"):
        await leave_cluster(machine.parts(), LeaveOptions(timeout_s=0.0))
    assert machine.did == ["drain"]


async def test_ctrl_c_leaves_the_node_drained() -> None:
    """It says how to go on, and how to take that back."""
    machine = Machine(moving=[["shop/db"]] * 100)
    task = asyncio.create_task(leave_cluster(machine.parts(), LeaveOptions()))
    while not machine.said:
        await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert machine.did == ["drain"]
    assert "dray node activate" in machine.said[-1]


async def test_local_cleanup_runs_when_the_cluster_is_unreachable() -> None:
    """The rest is done all the same."""
    machine = Machine()
    await leave_cluster(machine.parts(is_reached=False), LeaveOptions())
    assert machine.did == ALL[2:]


def a_member(root: Path) -> HostLayout:
    """Return a machine that the old quick start has set up, with somebody's file beside."""
    layout = HostLayout(root)
    for name in (
        *("etc/dray/node.env", "etc/systemd/system/dray-node.service", "etc/hosts"),
        *("var/lib/dray/node/identity.json", "var/lib/private/dray/scheduler/x"),
        "etc/systemd/system/dray-node.service.d/override.conf",
    ):
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(name)
    (layout.data_directory / "scheduler").symlink_to("../private/dray/scheduler")
    return layout


@pytest.mark.parametrize("keeps", [False, True], ids=["all goes", "data is kept"])
def test_leaving_removes_only_drays_files(tmp_path: Path, keeps: bool) -> None:
    """Those of dray, and no others; data that are kept are where no later cluster finds them."""
    layout = a_member(tmp_path)
    (layout.data_directory.parent / "dray.kept").mkdir()
    kept = unused_path_for_kept_data(layout) if keeps else None
    remove_dray_files(layout, layout.node_data_directory, kept)
    remove_dray_files(layout, layout.node_data_directory, kept)
    assert existing_dray_paths(layout) == []
    left = {str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*") if path.is_file()}
    assert left == {"etc/hosts", *(["var/lib/dray.kept-2/node/identity.json"] if keeps else [])}


def test_an_environment_file_is_parsed_as_in_systemd(tmp_path: Path) -> None:
    """As systemd reads them: comments and quotes do not count."""
    file = tmp_path / "node.env"
    assert read_environment_file(file) == {}
    file.write_text(
        '# a comment=1\n\nDRAY_NODE_NAME="n1"\n DRAY_NODE_LABELS=disk=ssd\nnothing\n;x=1'
    )
    assert read_environment_file(file) == {"DRAY_NODE_NAME": "n1", "DRAY_NODE_LABELS": "disk=ssd"}
    file.write_text("DRAY_NODE_LABELS=city=Köln\n", "latin-1")
    with pytest.raises(InvalidRequest, match=f"{file.name}: line 1 is not UTF-8"):
        read_environment_file(file)


@pytest.mark.parametrize("step", ["remove", "leave the store"])
async def test_a_forced_leave_goes_on_when_the_cluster_fails(step):
    """Just after the loss of quorum, a manager still answers reads, but stores nothing."""
    machine = Machine(fails_at=step)
    await leave_cluster(machine.parts(), LeaveOptions(is_forced=True))
    assert machine.did == [name for name in ALL if name not in ("drain", step)]
    assert any(f"{step} fails" in text and "dray node rm" in text for text in machine.said)


@pytest.mark.parametrize("consent", ["is_forced", "removes_volumes"])
async def test_a_node_with_volume_data_leaves_only_with_force_or_volume_removal(
    consent: str,
) -> None:
    """The refusal comes before the drain."""
    machine = Machine(data="shop/data")
    with pytest.raises(FailedPrecondition, match="shop/data"):
        await leave_cluster(machine.parts(), LeaveOptions())
    assert machine.did == []
    await leave_cluster(machine.parts(), LeaveOptions(**{consent: True}))
    assert "remove" in machine.did


@pytest.mark.parametrize("consent", ["is_forced", "removes_volumes"])
async def test_local_data_blocks_an_unforced_leave_only_if_the_cluster_is_unreachable(
    consent: str,
) -> None:
    """While the cluster responds, it decides: the local copy may be a stale one."""

    async def list_data() -> list[str]:
        return ["shop/data"]

    machine = Machine()
    actions = replace(machine.parts(is_reached=False), list_local_data=list_data)
    with pytest.raises(FailedPrecondition, match="shop/data"):
        await leave_cluster(actions, LeaveOptions())
    assert machine.did == []
    await leave_cluster(actions, LeaveOptions(**{consent: True}))
    await leave_cluster(replace(actions, node_registration=machine), LeaveOptions())
    assert machine.did == ALL[2:] + ALL


async def test_a_forced_leave_does_not_wait_for_a_silent_cluster(monkeypatch):
    """Without a quorum, a write gets no response at all."""
    monkeypatch.setattr("dray.host.leaving.FORCED_REMOVAL_TIMEOUT_S", 0.0)
    machine = Machine()
    actions = replace(machine.parts(is_reached=False), remove_node_by_force=asyncio.Event().wait)
    await leave_cluster(actions, LeaveOptions(is_forced=True))
    assert machine.did == ALL[2:]
    assert "may still list this node" in machine.said[0]
