"""Declares the RPCs that reach into containers: logs, commands, port forwards and file copies."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncIterator
from functools import partial
from typing import Any, Final

from dray.access.identity import parse_user_name
from dray.api.v1 import cluster_pb2, stream_pb2, types_pb2
from dray.cluster.relay_messages import OpenRelay
from dray.convert import CHUNK_BYTES_MAX, from_proto, to_proto
from dray.errors import DrayError, FailedPrecondition, InvalidRequest, NotFound, PeerMisbehaved
from dray.names import NodeId
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.access.core.policy.enforcement import TenantPolicy, refuse_unmet_needs
from dray.scheduler.access.core.policy.fields import Need
from dray.scheduler.access.core.task_rights import check_may_enter
from dray.scheduler.application.feature import Application, Feature
from dray.scheduler.application.relayed import RelayHandlers
from dray.scheduler.application.rpc import Emit, Routing, Rpc
from dray.scheduler.commands.core.ownership.names import NameOwnership
from dray.scheduler.features.containers.conflicts import list_conflict_symptoms
from dray.scheduler.features.containers.engine_starts import EngineStartLoop
from dray.scheduler.features.containers.log_merge import LogMerger
from dray.scheduler.features.volumes.core.moves import volume_in_use_error
from dray.scheduler.features.volumes.core.operations import check_editable
from dray.scheduler.features.volumes.handlers.calls import OperationCalls
from dray.scheduler.features.volumes.steps.transfers import CONTENT_PATH
from dray.scheduler.features.volumes.uploads import restore_from_client
from dray.scheduler.nodes.directories import catch_up_mirrors
from dray.scheduler.planning.reconcile import AssignedTask
from dray.scheduler.planning.reconcile.data.anonymous_volumes import list_project_volumes
from dray.scheduler.planning.reconcile.data.users import list_tasks
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.interfaces import Relay
from dray.scheduler.state.core.lookup import find_node, find_service
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.utils.timeouts import cancel_and_wait
from dray.views import (
    CopyOptions,
    CopyVolumeResponse,
    ExecInput,
    ExecOutput,
    ExecStart,
    PortTarget,
    SlotState,
    TaskTarget,
    TransferProgress,
    User,
    VolumeTarget,
)

PROGRESS_INTERVAL_S: Final = 1.0
PORT_MAX: Final = 65_535
_STATES_WITH_CONTAINER: Final = frozenset(
    {SlotState.RUNNING, SlotState.UNHEALTHY, SlotState.STOPPING}
)
_EXITED_STATES: Final = frozenset({SlotState.COMPLETED, SlotState.FAILED})
_COMMAND_BYTES_MAX: Final = 131_072  # Linux's limit for one argument, applied to the whole command


class ContainerHandlers(RelayHandlers):
    """The RPCs that reach into a container or its volume."""

    def __init__(self, app: Application) -> None:
        super().__init__(app)
        self._log_merger = LogMerger(app.environment, app.states)

    @Rpc("StreamLogs", Right.READ, Routing.LEADER)
    async def stream_logs(self, request: Any) -> AsyncIterator[Any]:
        """Stream log lines."""
        header = self._build_header()
        async for reply in self._log_merger.stream_responses(request, header):
            yield to_proto(reply, cluster_pb2.StreamLogsResponse)

    @Rpc("CopyFromTask", Right.DEPLOY, Routing.LEADER)
    async def copy_from_task(self, request: Any) -> AsyncIterator[Any]:
        """Stream a path of a container as a tar archive."""
        source = self._resolve_copy_source(request)
        header = to_proto(self._build_header(), types_pb2.ResponseHeader)
        yield cluster_pb2.CopyFromTaskResponse(header=header)
        async with self._environment.relays.open(*source) as relay:
            async for piece in relay.output():
                if not isinstance(piece, bytes):
                    raise PeerMisbehaved("the node sent no archive")
                yield cluster_pb2.CopyFromTaskResponse(archive=piece)

    @Rpc("Exec", Right.DEPLOY, Routing.LEADER)
    async def exec(self, opened: Any, requests: AsyncIterator[Any]) -> AsyncIterator[Any]:
        """Run a command in a running container."""
        start = from_proto(opened.start, ExecStart, name="start")
        size_bytes = sum(len(word.encode()) for word in start.command)
        needs_command = not (start.attach or start.signal or start.lists_processes)
        needs_command &= not (start.pauses or start.unpauses)
        size_bytes += len(start.signal.encode())
        if (needs_command and not start.command) or size_bytes > _COMMAND_BYTES_MAX:
            raise InvalidRequest(
                f"the command has {size_bytes} bytes; it must have 1 to {_COMMAND_BYTES_MAX}",
                context={"field": "start.command"},
            )
        assigned = self._resolve_running_task(start.target, may_be_starting=start.attach)
        self._check_may_enter(opened, assigned)
        start = _pin_exec_to_task(start, assigned)
        self._check_access(opened, start)
        if start.command or start.signal:
            await catch_up_mirrors(self._environment, assigned)
        relay_request = OpenRelay(exec=start)
        async with self._environment.relays.open(assigned.node_id, relay_request) as relay:
            yield cluster_pb2.ExecResponse(
                header=to_proto(self._build_header(), types_pb2.ResponseHeader)
            )
            pump = asyncio.create_task(_pump_exec_input(requests, relay), name="exec input")
            try:
                async for output in relay.output():
                    if not isinstance(output, ExecOutput):
                        raise PeerMisbehaved("the node sent something other than command output")
                    sent = to_proto(output, stream_pb2.ExecOutput)
                    yield cluster_pb2.ExecResponse(output=sent)
            finally:
                await cancel_and_wait(pump)

    @Rpc("ForwardPort", Right.DEPLOY, Routing.LEADER)
    async def forward_port(self, opened: Any, requests: AsyncIterator[Any]) -> AsyncIterator[Any]:
        """Connect to a port of a running container."""
        wanted = from_proto(opened.target, PortTarget, name="target")
        if not 1 <= wanted.port <= PORT_MAX:
            raise InvalidRequest(
                f"a port is a number from 1 to {PORT_MAX}, not {wanted.port}",
                context={"field": "target.port"},
            )
        assigned = self._resolve_running_task(wanted.target)
        target = PortTarget(TaskTarget(assigned.task.task_id), wanted.port)
        self._check_access(opened, target)
        relay_request = OpenRelay(connect=target)
        async with self._environment.relays.open(assigned.node_id, relay_request) as relay:
            pump = asyncio.create_task(_pump_port_data(requests, relay), name="forwarded port")
            header: Any = to_proto(self._build_header(), types_pb2.ResponseHeader)
            try:
                async for piece in relay.output():
                    if not isinstance(piece, bytes):
                        raise PeerMisbehaved("the node sent something other than connection data")
                    yield cluster_pb2.ForwardPortResponse(header=header, data=piece)
                    header = None
                yield cluster_pb2.ForwardPortResponse(is_end=True)
            finally:
                await cancel_and_wait(pump)

    @Rpc("CopyVolume", Right.DEPLOY, Routing.LEADER)
    async def copy_volume(self, request: cluster_pb2.CopyVolumeRequest, emit: Emit) -> None:
        """Copy a volume with the checks of `CopyFromTask` and `CopyToTask`.

        Raises:
            DrayError: It was refused or broke off; the source is not changed.
        """

        def open_copy(options: CopyOptions) -> cluster_pb2.CopyOpen:
            message = to_proto(options, stream_pb2.CopyOptions)
            return cluster_pb2.CopyOpen(header=request.header, options=message)

        old = VolumeTarget(request.source_node, request.volume, request.project)
        new = VolumeTarget(
            request.node, request.volume, request.project, is_emptied=True, is_new=True
        )
        reading = self._resolve_copy_source(
            open_copy(CopyOptions(TaskTarget(), CONTENT_PATH, volume=old, is_exact=True))
        )
        writing = self._resolve_copy_destination(
            open_copy(CopyOptions(TaskTarget(), CONTENT_PATH, keep_owner=True, volume=new))
        )
        done_bytes, due_at_s = 0, 0.0

        def count(size_bytes: int) -> None:
            nonlocal done_bytes, due_at_s
            done_bytes += size_bytes
            if (now_s := self._environment.clock.monotonic_s()) >= due_at_s:
                due_at_s = now_s + PROGRESS_INTERVAL_S
                emit(CopyVolumeResponse(progress=TransferProgress("copying", done_bytes)))

        count(0)
        await self._environment.transfers.copy(reading, writing, f"volume {request.volume}", count)

    def _resolve_copy_source(self, request: Any) -> tuple[NodeId, OpenRelay]:
        """Return the relay that reads what a request's `options` name, if its caller may."""
        node_id, options = self._resolve_copy(request.options)
        self._check_access(request, options)
        return node_id, OpenRelay(copy_from=options)

    def _resolve_copy_destination(self, opened: Any) -> tuple[NodeId, OpenRelay]:
        """Return the relay that writes what a request's `options` name, if its caller may."""
        node_id, options = self._resolve_copy(opened.options)
        if (volume := options.volume) is not None and volume.made is not None:
            # The node checks the label of an existing volume, but would create a missing one.
            snapshot, user = self._states.current().snapshot, parse_user_name(opened.header.caller)
            NameOwnership(snapshot, volume.project, user).check_volume_write(volume.name)
        if volume is None:
            assigned = self._resolve_running_task(options.target, with_exited=True)
            self._check_may_enter(opened, assigned)
            state = self._states.current()
            record = state.snapshot.services.get(assigned.task.slot.service_key)
            is_kept = record is not None and record.spec.keeps_containers
            report = None if is_kept else state.task_view(assigned).observed
            if report and report.next_attempt_unix_s:
                _check_running(state, assigned, "the container")  # its restart would lose the copy
        self._check_access(opened, options)
        if volume is not None:
            snapshot = self._states.current().snapshot
            check_editable(
                snapshot, snapshot.volume_pins.get(VolumeKey(volume.project, volume.name))
            )
        return node_id, OpenRelay(copy_to=options)

    def _check_may_enter(self, opened: Any, assigned: AssignedTask) -> None:
        snapshot, task = self._states.current().snapshot, assigned.task
        if record := snapshot.service_revision(task.slot.service_key, task.service_revision):
            check_may_enter(snapshot, record, parse_user_name(opened.header.caller))

    def _resolve_copy(self, message: Any) -> tuple[NodeId, CopyOptions]:
        """Return the node for a copy, and its options with the task or volume resolved.

        Raises:
            DrayError: It is not there, or a volume is to be emptied that a service uses.
        """
        options = _parse_copy_options(message)
        if (volume := options.volume) is not None:
            if options.target != TaskTarget():  # whose project may be another than the volume's
                raise InvalidRequest(
                    "a copy needs a container or a volume", context={"field": "options"}
                )
            snapshot = self._states.current().snapshot
            if volume.is_emptied:
                for _, task in list_tasks(snapshot, VolumeKey(volume.project, volume.name)):
                    raise volume_in_use_error(task.slot.service_key)
            known = list_project_volumes(snapshot, volume.project) if volume.is_emptied else ()
            made = next((spec for spec in known if spec.name == volume.name), None)
            pin = snapshot.volume_pins.get(VolumeKey(volume.project, volume.name))
            resolved = dataclasses.replace(
                volume, made=made, is_adopted=pin is not None and pin.is_adopted, is_external=False
            )
            node_id = find_node(snapshot, volume.node).node_id
            return node_id, dataclasses.replace(options, volume=resolved)
        assigned = self._resolve_running_task(options.target, with_exited=True)
        return assigned.node_id, dataclasses.replace(
            options, target=TaskTarget(assigned.task.task_id)
        )

    @Rpc("CopyToTask", Right.DEPLOY, Routing.LEADER)
    async def copy_to_task(self, opened: Any, requests: AsyncIterator[Any]) -> Any:
        """Unpack a tar archive in a container."""
        node_id, relay_request = self._resolve_copy_destination(opened)
        send = partial(self._relay_archive, requests, node_id, relay_request)
        if pin := self._find_replaced_pin(node_id, relay_request):
            runner, user = (
                self._app.get(OperationCalls).leader.runner,
                parse_user_name(opened.header.caller),
            )
            copied_bytes = await restore_from_client(runner, pin, user, send)
        else:
            copied_bytes = await send()
        header = to_proto(self._build_header(), types_pb2.ResponseHeader)
        return cluster_pb2.CopyToTaskResponse(header=header, copied_bytes=copied_bytes)

    def _find_replaced_pin(self, node_id: NodeId, request: OpenRelay) -> VolumePin | None:
        """Return the pin of the volume whose current copy a request replaces, or None."""
        volume = request.copy_to.volume if request.copy_to else None
        if volume is None or not volume.is_emptied:
            return None
        pin = self._states.current().snapshot.volume_pins.get(
            VolumeKey(volume.project, volume.name)
        )
        return pin if pin and pin.node_id == node_id and not pin.is_removed else None

    def _check_access(self, request: Any, target: ExecStart | CopyOptions | PortTarget) -> None:
        _check_tenant_access(self._states.current(), self._find_tenant(request), target)

    def _resolve_running_task(
        self, target: TaskTarget, *, with_exited: bool = False, may_be_starting: bool = False
    ) -> AssignedTask:
        """Return the running task that a target names; with `with_exited`, else one that exited.

        Raises:
            NotFound: There is none.
            FailedPrecondition: It does not run.
        """
        state = self._states.current()
        if target.task_id is not None:
            assigned = state.task_index.find_task(target.task_id)
            if assigned is None and with_exited and (kept := _find_kept_task(state, target)):
                return kept
            if assigned is None or target.project not in ("", assigned.task.slot.project):
                raise NotFound(f"there is no task {target.task_id}", hint="see `dray ps`")
            if not (may_be_starting or (with_exited and _has_exited(state, assigned))):
                _check_running(state, assigned, f"task {target.task_id}")
            return assigned
        return _running_task_of_slot(state, target, with_exited=with_exited)


def _running_task_of_slot(
    state: ClusterState, target: TaskTarget, *, with_exited: bool
) -> AssignedTask:
    """Return the running task of a slot, or of the lowest one that has one."""
    record = find_service(state.snapshot, target.project, target.service)
    name = f"{target.project}/{target.service}"
    wanted = f"{name}.{target.slot}" if target.slot else name
    tasks = [
        held
        for key in state.service_keys(target.project)
        if key.service == target.service
        for held in state.task_index.tasks_of_service(key)
        if not target.slot or held.task.slot.slot == target.slot
    ]
    for held in tasks:
        if state.task_view(held).state in _STATES_WITH_CONTAINER:
            return held
    for held in tasks if with_exited else ():
        if _has_exited(state, held):
            return held
    if tasks:
        _check_running(state, tasks[0], wanted)
    if with_exited and (kept := _find_kept_task(state, target)):
        return kept
    if record.spec.is_stopped:
        raise NotFound(f"{name} is stopped", hint=f"`dray start {name}` starts it")
    raise NotFound(f"{wanted} has no task", hint="see `dray ps`")


def _find_kept_task(state: ClusterState, target: TaskTarget) -> AssignedTask | None:
    """Return the stopped task that a target names, if its node keeps its container."""
    for slot, kept in sorted(state.snapshot.kept_tasks.items()):
        if target.task_id is not None:
            is_named = kept.task_id == target.task_id and target.project in ("", slot.project)
        else:
            is_service = (slot.project, slot.service) == (target.project, target.service)
            is_named = is_service and target.slot in (0, slot.slot)
        if is_named:
            return AssignedTask(kept.node_id, kept.to_assignment())
    return None


def _has_exited(state: ClusterState, assigned: AssignedTask) -> bool:
    task = state.task_view(assigned)
    return task.state in _EXITED_STATES and bool(task.observed and task.observed.container_id)


def _check_running(state: ClusterState, assigned: AssignedTask, name: str) -> None:
    task = state.task_view(assigned)
    if task.state not in _STATES_WITH_CONTAINER:
        reason = f": {task.reason}" if task.reason else ""
        raise FailedPrecondition(
            f"{name} is {task.state.name.lower()}{reason}", hint="see `dray ps`"
        )


def _pin_exec_to_task(start: ExecStart, assigned: AssignedTask) -> ExecStart:
    return dataclasses.replace(start, target=TaskTarget(assigned.task.task_id))


def _parse_copy_options(message: Any) -> CopyOptions:
    options = from_proto(message, CopyOptions, name="options")
    if not options.path.startswith("/"):
        raise InvalidRequest(
            f"{options.path[:100]!r} is not an absolute path", context={"field": "options.path"}
        )
    return options


async def _pump_exec_input(requests: AsyncIterator[Any], relay: Relay) -> None:
    """Send a user's input to the node until it ends; a failure there ends the output as well."""
    try:
        async for request in requests:
            if request.WhichOneof("message") != "input":
                return
            await relay.send(from_proto(request.input, ExecInput))
    except DrayError:  # the receiving side reports the failure
        return


async def _pump_port_data(requests: AsyncIterator[Any], relay: Relay) -> None:
    """Send a user's side of a connection to the node until it ends."""
    with contextlib.suppress(DrayError):  # the node's side tells how the connection ended
        async for request in requests:
            if request.WhichOneof("message") != "data":
                await relay.end_input()
                return
            if len(request.data) > CHUNK_BYTES_MAX:
                raise InvalidRequest(f"a chunk may have at most {CHUNK_BYTES_MAX} bytes")
            await relay.send(request.data)


def _check_tenant_access(
    state: ClusterState, tenant: User | None, request: ExecStart | CopyOptions | PortTarget
) -> None:
    """Refuse a tenant's access to a container or volume with more privileges than it is allowed.

    Args:
        tenant: The caller; None: it has another role.
        request: Its target is a volume, or a task by its id.

    Raises:
        DrayError: It is refused.
    """
    if tenant is None:
        return
    snapshot, tasks = state.snapshot, state.task_index
    if isinstance(request, CopyOptions) and request.volume is not None:
        TenantPolicy(snapshot, tenant, request.volume.project).check_volume(request.volume.name)
        return
    if isinstance(request, ExecStart) and request.privileged:
        refuse_unmet_needs(tenant, [Need("exec --privileged", "privileged")], "use")
    assert request.target.task_id is not None
    record = None
    if assigned := tasks.find_task(request.target.task_id) or _find_kept_task(
        state, request.target
    ):
        task = assigned.task
        record = snapshot.service_revision(task.slot.service_key, task.service_revision)
    if record is None:
        raise NotFound("the service of this task was removed", hint="see `dray ps`")
    newest = snapshot.services.get(record.spec_entry.service, record).spec
    TenantPolicy(
        snapshot,
        tenant,
        record.project,
        lambda key: {other.task.service_revision for other in tasks.tasks_of_service(key)},
    ).check_service(newest if newest.keeps_tasks_of(record.spec) else record.spec, "access")


CONTAINERS: Final = Feature(
    handlers=(ContainerHandlers,),
    leader_loops=lambda daemon: {"starts": EngineStartLoop(daemon.app, daemon.term.fence).run},
    checks=lambda state, _: {"conflicts": partial(list_conflict_symptoms, state)},
)
