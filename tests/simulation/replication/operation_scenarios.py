"""Plays each operation on a volume, with a fault at one of its steps or beside another one."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, replace

from dray.cluster.replication import ReplicaAction, ReplicaCommand, ReplicaVolume
from dray.convert import to_bytes
from dray.errors import DrayError, FailedPrecondition
from dray.model import (
    BackupPolicy,
    Mount,
    MountKind,
    ProjectSpec,
    ServiceExtensions,
    VolumeSpec,
)
from dray.names import ID_BYTES, RequestId, id_text
from dray.scheduler.commands.core import projects
from dray.scheduler.commands.core.draft import WriteContext
from dray.scheduler.features.volumes.core.operations import STEPS, Kind, Step
from dray.scheduler.planning.replication.groups import lineage_of
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.tables import StoreTables, decode_change
from dray.scheduler.store.core.volume_records import BackupTargetRecord
from dray.scheduler.store.interface import Change, Committed, Txn
from dray.views import BackupCredentials, BackupTargetSpec
from tests.simulation.replication import faults
from tests.simulation.replication.pool import Pool
from tests.simulation.replication.world import World
from tests.simulation.scheduler.virtual_time_loop import UNIX_AT_START_S
from tests.support.builders import PROJECT, a_container, a_key, a_service

OUTAGE_S = 20.0  # long enough for a failover


class AppliedWorld(World):
    """Three nodes, and a project that is deployed by real applies, so that it can be reverted."""

    def __init__(self, loop, seed) -> None:
        """Choose a quiet cluster."""
        super().__init__(loop, seed)
        self.node_count, self.copies, self.loss_max_s, self.drift = 3, 2, 60.0, 0.0
        self.detection_s, self.transfer_s, self.interval_s = 1.0, 0.8, 15.0
        self.volume_keys, self.release, self.replicas = ("data",), 1, 1

    def read_snapshot(self):
        """Return the store as it is."""
        tables = StoreTables()
        changes = (decode_change(Change(item.key, item)) for item in self.data.items("/"))
        tables.apply(filter(None, changes))
        return tables.snapshot(self.data.revision)

    def deploy(self, snapshot_id: str = "") -> None:
        """Apply the project."""
        self.trace("deploy: release", self.release, "copies", self.copies, "x", self.replicas)
        mounts = tuple(Mount(MountKind.VOLUME, key, f"/{key}") for key in self.volume_keys)
        loss_max_s = self.loss_max_s if self.copies > 1 else 0.0
        service = a_service(
            "db",
            container=replace(a_container(), mounts=mounts, hostname=f"v{self.release}"),
            dray=ServiceExtensions(
                volume_loss_max_s=loss_max_s, failover_delay_s=self.failover_delay_s
            ),
        )
        spec = ProjectSpec(
            PROJECT,
            services=(replace(service, mode=replace(service.mode, replicas=self.replicas)),),
            volumes=tuple(
                VolumeSpec(
                    key, name, copies=self.copies, has_explicit_interval=not self.is_continuous
                )
                for key, name in zip(self.volume_keys, self.volume_names, strict=True)
            ),
            backups=tuple(BackupPolicy(key, "s3", "never") for key in self.volume_keys),
        )
        request_id = RequestId(id_text(self.rng.randbytes(ID_BYTES)))
        now_s = UNIX_AT_START_S + self.loop.time()
        call = WriteContext(request_id, now_s, data_snapshot_id=snapshot_id)
        draft = projects.apply_project(self.read_snapshot(), projects.ApplyRequest(spec), call)
        txn = Txn(draft.compares, draft.operations)
        assert isinstance(self.data.commit(txn), Committed)
        self.checker.note_commit(txn)

    async def scale(self, replicas: int) -> None:
        """Stop the service and wait for that, or start it."""
        self.replicas = replicas
        self.deploy()
        assignments = lambda: self.read_snapshot().assignments.values()  # noqa: E731
        await self.wait_for(
            lambda: "a task" * (not replicas and any(a.tasks for a in assignments())), 30.0
        )

    async def prepare(self) -> None:
        """Start, make a backup, and deploy a second release after a snapshot."""
        credentials = to_bytes(BackupCredentials("passphrase"))
        await self.start()
        target = BackupTargetRecord("s3", BackupTargetSpec("s3://bucket"), credentials)
        self._put(keys.backup_target_key("s3"), target)
        await asyncio.sleep(0.5)
        await self.leaders[-1].api.back_up(None)
        if self.copies > 1:
            home, pins = self.checker.home, self.checker.pins.values()
            home.flush()
            volumes = tuple(
                ReplicaVolume(PROJECT, VolumeSpec("", pin.volume), lineage_of(pin)) for pin in pins
            )
            home.pool.execute(ReplicaCommand(ReplicaAction.SNAPSHOT, volumes, "release-1"))
            self.release = 2
            self.deploy("release-1")
        await asyncio.sleep(0.5)

    @property
    def other(self):
        """A node without the current copy: a holder, if there is one."""
        state = self.checker.pins[self.volume_names[0]].replication
        others = (node_id for node_id in self.nodes if node_id != self.checker.home.node_id)
        return self.nodes[state.holders[0] if state and state.holders else next(others)]

    def is_running(self) -> bool:
        """Return whether the stored service should run."""
        return bool(self.read_snapshot().services[a_key("db")].spec.mode.replicas)


@dataclass(frozen=True)
class Scenario:
    """One way in which an operation comes about.

    Attributes:
        kind: The operation.
        call: Returns the user's call, from the API, its write options and the other node; None: the
            leader starts the operation.
        cause: Happens first.
        copies: Of the volumes.
        has_two_volumes: The service has a second volume.
        needs_stop: The user stops the service before, and starts it as soon as it has begun.
        undo: It fails by itself, and ends with this step.
    """

    kind: Kind
    call: Callable | None = None
    cause: Callable = lambda world: None
    copies: int = 2
    has_two_volumes: bool = False
    needs_stop: bool = False
    undo: Step | None = None

    @property
    def steps(self) -> tuple[Step, ...]:
        """The steps at which it can be interrupted."""
        return (self.undo,) if self.undo else STEPS[self.kind]


def _toggle_copies(world) -> None:
    world.copies = 3 - world.copies
    world.deploy()


def _lose_home(world, loss_max_s: float) -> None:
    if loss_max_s != world.loss_max_s:
        world.loss_max_s = loss_max_s
        world.deploy()
    home = world.checker.home
    home.power_off()
    world.loop.call_later(2 * OUTAGE_S, home.power_on)


def _refuse_once(world, action: ReplicaAction) -> None:
    pool = world.checker.home.pool

    def execute(command):
        if command.action is action:
            del pool.execute
            raise FailedPrecondition("the disk is full")
        return Pool.execute(pool, command)

    pool.execute = execute


async def _recover(api, write, _):
    await asyncio.sleep(3.0)  # until the node counts as down
    return await api.promote(write, is_recovery=True)


def _move(api, write, node):
    return api.promote(write, node=node)


def _transfer(api, write, node):
    return api.transfer(write, node=node)


def _fork(api, write, _):
    return api.fork(write)


SCENARIOS = {
    "move": Scenario(Kind.MOVE, _move, has_two_volumes=True),
    "transfer": Scenario(Kind.TRANSFER, _transfer, copies=1, needs_stop=True),
    "convert": Scenario(Kind.CONVERT, cause=_toggle_copies, copies=1, has_two_volumes=True),
    "failover": Scenario(Kind.FAILOVER, cause=lambda w: _lose_home(w, 60.0), has_two_volumes=True),
    "recover": Scenario(Kind.RECOVER, _recover, lambda world: _lose_home(world, 0.0)),
    "revert": Scenario(Kind.REVERT, lambda api, write, _: api.revert(write), has_two_volumes=True),
    "restore": Scenario(Kind.RESTORE, lambda api, write, _: api.restore(write), needs_stop=True),
    "restore elsewhere": Scenario(
        Kind.RESTORE,
        lambda api, write, node: api.restore(write, node=node),
        copies=1,
        needs_stop=True,
    ),
    "upload": Scenario(Kind.UPLOAD, lambda api, *_: api.upload(), needs_stop=True),
    "fork": Scenario(Kind.FORK, _fork),
    "backup": Scenario(Kind.BACKUP, lambda api, write, _: api.back_up(write), has_two_volumes=True),
    "verify": Scenario(Kind.VERIFY, lambda api, write, _: api.verify(write)),
    "damaged transfer": Scenario(
        Kind.TRANSFER,
        _transfer,
        lambda world: setattr(world.other, "damages_copies", True),
        copies=1,
        needs_stop=True,
        undo=Step.REMOVE_COPY,
    ),
    "failed conversion": Scenario(
        Kind.CONVERT,
        cause=lambda w: (_refuse_once(w, ReplicaAction.MOVE_INTO_POOL), _toggle_copies(w)),
        copies=1,
        undo=Step.RECORD_PLACES,
    ),
    "failed fork": Scenario(
        Kind.FORK,
        _fork,
        lambda world: _refuse_once(world, ReplicaAction.CLONE),
        undo=Step.REMOVE_SNAPSHOT,
    ),
}
FAULTS = ("client gone", "leader change", "source lost", "target lost", "cancel")


class Play:
    """One scenario in a world.

    Attributes:
        call: The user's call; None: there is none.
    """

    def __init__(self, world: AppliedWorld, scenario: Scenario) -> None:
        """Note the nodes."""
        self.world, self.scenario = world, scenario
        self.source, self.target = world.checker.home, world.other
        self.write = world.leaders[-1].api.new_write()
        self.call: asyncio.Task | None = None
        self._earlier = set(world.checker.operations)

    @property
    def operation(self):
        """The newest record of its operation; None: none was stored."""
        records = self.world.checker.operations.items()
        own = (v for k, v in records if k not in self._earlier and v.kind == self.scenario.kind)
        return next(own, None)

    def begin(self) -> None:
        """Cause the operation."""
        self.scenario.cause(self.world)
        self.repeat_call()

    def repeat_call(self) -> None:
        """Make the user's call, with the same request id as before."""
        if self.scenario.call:
            leader = self.world.leaders[-1]
            self.call = leader.call(self.scenario.call(leader.api, self.write, self.target.node_id))

    async def inject(self, fault: str) -> None:
        """Let a fault happen, and end."""
        world, leader = self.world, self.world.leaders[-1]
        world.trace("FAULT", fault)
        if fault == "client gone" and self.call:
            self.call.cancel()
        elif fault == "leader change":
            world.stop_leader(leader)
            await asyncio.sleep(2.0)
            world.elect()
            await asyncio.sleep(4.0)
            if self.scenario.kind not in (Kind.BACKUP, Kind.VERIFY, Kind.UPLOAD):  # no request id
                self.repeat_call()
        elif fault == "cancel":
            await asyncio.sleep(0.02)  # until the mirror has the operation
            await leader.call(
                leader.api.cancel("copy" if self.scenario.kind is Kind.FORK else "data")
            )
        elif fault.endswith("lost"):
            node = self.source if fault == "source lost" else self.target
            await faults.cut_power(world, node, OUTAGE_S)

    def check_response(self) -> None:
        """Check that the user was told of a success only if there was one, and the reverse."""
        if self.call is None or self.call.cancelled():
            return
        assert self.call.done(), "the call has not ended"
        is_error, operation = isinstance(self.call.result(), DrayError), self.operation
        if operation is None or operation.error or not operation.step:
            has_failed = operation is None or operation.error is not None
            is_gone = operation and operation.step  # its placeholder went with it
            assert is_error == has_failed or is_gone, (self.call.result(), operation)


async def _set_up(world: AppliedWorld, scenario: Scenario) -> Play:
    world.copies = scenario.copies
    world.volume_keys = ("data", "wal") if scenario.has_two_volumes else ("data",)
    await world.prepare()
    if scenario.needs_stop:
        await world.scale(0)
        await asyncio.sleep(0.5)
    return Play(world, scenario)


async def _finish(world: AppliedWorld, plays: list[Play]) -> None:
    """Wait until all has ended; a failed recovery leaves the service to its returning node."""
    await asyncio.sleep(1.0)
    await world.wait_for(lambda: "a call" * any(p.call and not p.call.done() for p in plays), 200.0)
    await world.wait_for(lambda: "off" * any(n.keeper is None for n in world.nodes.values()), 60.0)
    record = world.read_snapshot().projects[PROJECT]
    world.copies = record.spec.volumes[0].copies  # a revert may have undone a change
    if not world.is_running():
        await world.scale(1)
    service = world.read_snapshot().services[a_key("db")]
    world.loss_max_s = service.spec.dray.volume_loss_max_s
    await world.settle()
    await world.wait_for(
        lambda: (
            "busy" * any(p.running_operation for p in world.read_snapshot().volume_pins.values())
        ),
        100.0,
    )
    for play in plays:
        play.check_response()


async def interrupt(world, scenario: Scenario, step: Step, fault: str, commands: int) -> Play:
    """Play a scenario with a fault in a step, after nodes have executed that many commands.

    If the step ends first, the fault comes at its end.
    """
    play, injected, left = await _set_up(world, scenario), asyncio.Event(), None
    injections: list[asyncio.Task] = []

    def inject() -> None:
        if not injected.is_set():
            injected.set()
            injections.append(asyncio.create_task(play.inject(fault)))

    def on_step(operation) -> None:
        nonlocal left
        if operation.kind != scenario.kind:
            return
        if scenario.needs_stop and not world.replicas:
            world.replicas = 1  # the service must wait for the operation
            world.loop.call_later(3.0 if scenario.kind is Kind.TRANSFER else 0.5, world.deploy)
        if left is not None or (operation.step == step and not commands):
            inject()
        elif operation.step == step:
            left = commands

    def on_command() -> None:
        nonlocal left
        world.checker.check_disks()
        if left is not None and not (left := max(left - 1, 0)):
            inject()

    world.checker.on_step, world.on_command = on_step, on_command
    play.begin()
    await world.wait_for(lambda: "" if injected.is_set() else f"no step {step}", 60.0)
    await asyncio.gather(*injections)
    await _finish(world, [play])
    return play


async def keep_container(world, scenario: Scenario, removal_s: float) -> Play:
    """Play a scenario whose source needs that long to remove the service's stopped container."""
    play = await _set_up(world, scenario)
    play.source.has_kept_container = True
    play.begin()
    await asyncio.sleep(removal_s)
    assert world.checker.home is play.source
    play.source.has_kept_container = False
    await _finish(world, [play])
    return play


async def overlap(world, first: Scenario, second: Scenario, step: Step) -> None:
    """Play a scenario, and cause a second one as it enters a step."""
    if second.needs_stop:  # it takes one volume, and the user would repeat it for the other
        first = replace(first, has_two_volumes=False)
    play, plays = await _set_up(world, first), []

    def on_step(operation) -> None:
        if (operation.kind, operation.step) == (first.kind, step) and not plays:
            plays.append(Play(world, second))
            world.loop.call_later(0.01, plays[0].begin)

    world.checker.on_step, world.on_command = on_step, world.checker.check_disks
    play.begin()
    await world.wait_for(lambda: "" if plays else f"no step {step}", 60.0)
    await _finish(world, [play, *plays])
