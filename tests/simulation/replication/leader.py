"""Simulates one leader term: the real replication and mirror, and a stand-in for the planner."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine
from dataclasses import replace
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from dray.errors import DrayError
from dray.model import Assignment, Epoch, NodeCondition, TaskAssignment
from dray.names import NodeId
from dray.scheduler.commands.event_commit import commit_with_events
from dray.scheduler.features.volumes.backups.operations import BackupOperations
from dray.scheduler.features.volumes.leadership import VolumeLeader
from dray.scheduler.features.volumes.term import Term
from dray.scheduler.nodes.images import ImagePuller
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState
from dray.scheduler.planning.reconcile.data.copies import is_copy_gone
from dray.scheduler.state.transfers import Transfers
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import assignment_key, volume_key
from dray.scheduler.store.core.sealing import NO_SEALER
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, CompareField, Delete, Put, Txn
from dray.scheduler.store.mirror import StoreCache
from tests.simulation.replication.api import SimApi
from tests.simulation.replication.relays import SimRelayBroker
from tests.simulation.scheduler.faulty_store import Gate, SimStore
from tests.simulation.scheduler.virtual_time_loop import LoopClock
from tests.support.builders import CLUSTER_ID, a_key, a_slot, a_task, an_info

if TYPE_CHECKING:
    from tests.simulation.replication.node import SimNode
    from tests.simulation.replication.world import World

_LEADER_KEY = "/simulation/leader"
_AGENT_DOWN_TIMEOUT_S = 30.0
_WARMUP_S = 3.0


class SimLeader:
    """One term. It goes on after another has begun, until `stop`; its commits then conflict."""

    def __init__(self, world: World) -> None:
        """Win the election, and start."""
        self.world = world
        self.way = replace(world.way)
        self.observed = ObservedState()
        self.relays = SimRelayBroker(self)
        world.data.commit(Txn((), (Delete(_LEADER_KEY),)))
        revision = world.data.commit(Txn((), (Put(_LEADER_KEY, b""),))).revision
        self.epoch = Epoch(1, revision)
        self._fence = Compare(_LEADER_KEY, CompareField.CREATE_REVISION, revision)
        self._began_s = world.loop.time()
        self._connected_at_s: dict[NodeId, float] = {}
        self._reports: dict[NodeId, object] = {}
        gate, log = Gate(), _Log(world)
        self._clock = LoopClock(world.loop, gate)
        self._store = SimStore(
            world.data, self.way, gate, world.rng, lambda _: None, world.checker.note_commit
        )
        self._mirror = StoreCache(self._store, clock=self._clock, rng=world.rng, log=log)
        environment = SimpleNamespace(
            clock=self._clock,
            log=log,
            store=self._store,
            mirror=self._mirror,
            relays=self.relays,
            transfers=Transfers(self.relays, lambda _: None, bytes, self._clock),
            leadership=SimpleNamespace(leader_state=lambda: self),
            random_bytes=world.rng.randbytes,
            sealer=NO_SEALER,
            placement_rules=None,
            certificates=SimpleNamespace(derive_key=str.encode),
        )
        images = ImagePuller(environment, _read_no_login)
        term = Term(environment, self._fence, self.epoch, images)
        jobs = BackupOperations(environment)
        jobs.repositories.derive_node_password = _keep_password
        self.parts = VolumeLeader(term, jobs, None)
        self.api = SimApi(environment, self.parts, jobs, world)
        self._tasks: list[asyncio.Task[None]] = []
        self._spawn(self._mirror.run())
        for name in ("volume operations", "replication"):
            self._spawn(self.parts.loops[name]())
        self._planning: asyncio.Task[None] | None = None

    def stop(self) -> None:
        """End the process."""
        self.way.is_dead = True
        for task in self._tasks:
            task.cancel()

    def tick(self) -> None:
        """Observe the nodes, push their assignments, and plan."""
        for node in self.world.nodes.values():
            self._observe(node)
        for relay in self.relays.open_relays:
            relay.check_link()
        if not self._mirror.revision:
            return
        snapshot = self._mirror.snapshot
        for node_id, assignment in snapshot.assignments.items():
            node = self.world.nodes[node_id]
            if node.leader is self and node.assignment is not assignment:
                is_newer = (
                    not node.assignment or assignment.mod_revision >= node.assignment.mod_revision
                )
                if is_newer and self.world.rng.random() < 0.8:
                    node.assignment = assignment
        if (self._planning is None or self._planning.done()) and (puts := self._plan(snapshot)):
            self._planning = self._spawn(self._commit(snapshot, puts))

    # ---- users

    def call(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Serve a user's call; the task returns its responses, or its error."""

        async def serve() -> Any:
            try:
                return await work
            except DrayError as error:
                self.world.trace("the user gets", error)
                return error

        return self._spawn(serve())

    def recover(self) -> None:
        """Do what `dray volume failover` does."""
        self.call(self.api.promote(self.api.new_write(), is_recovery=True))

    def move(self, node_id: NodeId) -> None:
        """Do what `dray volume move` does."""
        self.call(self.api.promote(self.api.new_write(), node=node_id))

    # ---- the nodes' conditions

    def _observe(self, node: SimNode) -> None:
        old, now_s = self.observed.nodes.get(node.node_id), self.world.loop.time()
        if node.leader is self:
            self._connected_at_s[node.node_id] = now_s
            report = (node.life, node.handover, *node.pool.volumes)
            if self._reports.get(node.node_id) == report:
                return
            since_s = old.condition_since_unix_s if node.node_id in self._reports else 0.0
            self._reports[node.node_id] = report
            new = NodeObservation(
                NodeCondition.READY,
                since_s or self._clock.unix_s(),
                replace(an_info(node.number, life=node.life), is_shutting_down=bool(node.handover)),
                volumes=frozenset(node.pool.volumes),
                has_reported_all_volumes=True,
            )
        else:
            self._reports.pop(node.node_id, None)
            condition = self._judge_absent(node, now_s)
            if old is not None and old.condition is condition:
                return
            new = old or NodeObservation(condition, 0.0)
            new = replace(new, condition=condition, condition_since_unix_s=self._clock.unix_s())
        if old is None or old.condition is not new.condition:
            self.world.trace(node.name, "is", new.condition.name, "in term", self.epoch)
        self.observed = replace(self.observed, nodes={**self.observed.nodes, node.node_id: new})

    def _judge_absent(self, node: SimNode, now_s: float) -> NodeCondition:
        absent_s = now_s - self._connected_at_s.get(node.node_id, self._began_s)
        if now_s - self._began_s < _WARMUP_S or absent_s < self.world.detection_s:
            return NodeCondition.UNKNOWN
        if node.keeper is None or not self.world.is_heard_by_peers(node):
            return NodeCondition.DOWN
        if node.has_daemon:
            return NodeCondition.UNREACHABLE
        return NodeCondition.AGENT_DOWN if absent_s < _AGENT_DOWN_TIMEOUT_S else NodeCondition.DOWN

    # ---- the planner

    def _plan(self, snapshot: Snapshot) -> list[Put]:
        pins = [p for p in snapshot.volume_pins.values() if p.volume in self.world.volume_names]
        record, puts = snapshot.services[a_key("db")], []
        is_off = not record.spec.mode.replicas or any(pin.is_held for pin in pins)
        home = None if is_off else pins[0].node_id
        for node in self.world.nodes.values():
            assignment = snapshot.assignments.get(node.node_id)
            tasks = assignment.tasks if assignment else ()
            if (tasks or node.node_id == home) and (
                planned := self._plan_tasks(
                    node, assignment, record.revision, is_home=node.node_id == home
                )
            ) != tasks:
                new = Assignment(CLUSTER_ID, node.node_id, self.epoch, 0, planned)
                puts.append(Put(assignment_key(node.node_id), encode(new)))
        for pin in pins:
            stale = tuple(
                copy
                for copy in pin.stale_copies
                if not is_copy_gone(snapshot, self.observed.nodes, pin.volume, copy)
            )
            if stale != pin.stale_copies:
                value = encode(replace(pin, stale_copies=stale))
                puts.append(Put(volume_key(pin.project, pin.volume), value))
        return puts

    def _plan_tasks(
        self, node: SimNode, assignment: Assignment | None, revision: int, *, is_home: bool
    ) -> tuple[TaskAssignment, ...]:
        condition = self.observed.nodes[node.node_id].condition
        if assignment is None or not assignment.tasks:
            task = a_task(
                self.world.data.revision, a_slot(1, "db"), epoch=self.epoch, revision=revision
            )
            is_ready = condition is NodeCondition.READY
            return (
                (task,)
                if is_ready and not self.observed.nodes[node.node_id].is_shutting_down
                else ()
            )
        (task,) = assignment.tasks
        if is_home and not task.stop:
            return (task,)
        has_stopped = node.leader is self and node.assignment == assignment and not node.started_s
        if condition is NodeCondition.DOWN or (task.stop and has_stopped):
            return ()
        return (replace(task, stop=True),)

    async def _commit(self, snapshot: Snapshot, puts: list[Put]) -> None:
        with contextlib.suppress(DrayError):
            await commit_with_events(self._store, snapshot, self._fence, 0.0, puts, ())

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        self._tasks.append(task := asyncio.create_task(work))
        task.add_done_callback(self._note_end)
        return task

    def _note_end(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()):
            self.world.checker.fail(f"crash: {error!r}")


async def _read_no_login(*_: str) -> bytes:
    return b""


async def _keep_password(passphrase: str) -> str:
    return passphrase


class _Log:
    """Traces failed steps, and reports crashes."""

    def __init__(self, world: World) -> None:
        self._world = world

    def debug(self, event: str, **fields: Any) -> None:
        """Ignore it."""

    def info(self, event: str, **fields: Any) -> None:
        """Trace it."""
        self._world.trace(event, fields)

    warning = info

    def error(self, event: str, **fields: Any) -> None:
        """Report it."""
        self._world.checker.fail(f"crash: {event}: {fields}")
