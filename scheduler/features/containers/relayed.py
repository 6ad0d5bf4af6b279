"""Handles the streaming RPCs that a node serves: logs, exec, port forwards, copies and images.

The leader opens a relay to the node; any other scheduler forwards the client's stream to the
leader. At most one message is buffered in each direction, so a slow reader applies backpressure all
the way to the container.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Final, TypeVar

import grpc

from dray.access.identity import parse_user_name
from dray.api.v1 import cluster_pb2, stream_pb2, types_pb2
from dray.cluster.node_messages import OpenRelay, PullProgress
from dray.convert import CHUNK_BYTES_MAX, from_proto, to_proto
from dray.errors import (
    DrayError,
    FailedPrecondition,
    InvalidRequest,
    NotFound,
    NotLeader,
    PeerMisbehaved,
    Unavailable,
)
from dray.images import (
    IMAGES_PER_QUERY_MAX,
    LAYERS_MAX,
    is_digest,
    is_reference,
    is_sent,
    registry_of,
)
from dray.names import NodeId
from dray.scheduler.access.core.policy.enforcement import TenantPolicy, find_tenant
from dray.scheduler.access.core.policy.fields import Need
from dray.scheduler.access.core.policy.refusals import refuse_unmet_needs
from dray.scheduler.access.core.task_rights import check_may_enter
from dray.scheduler.api.calls import (
    RpcMiddleware,
    abort_call,
    error_from_leader,
    forward_requests,
    send_response_headers,
)
from dray.scheduler.commands.contents import ProjectContentStore
from dray.scheduler.commands.core.ownership.names import NameOwnership
from dray.scheduler.features.containers.log_merge import LogMerger
from dray.scheduler.features.images.tenant_access import (
    build_fetch_relay,
    build_load_relay,
    build_source_lookup,
    split_image_query,
)
from dray.scheduler.features.volumes.core.mounts import (
    with_mounting_services,
    with_running_operation,
)
from dray.scheduler.features.volumes.core.moves import volume_in_use_error
from dray.scheduler.features.volumes.core.operations import check_editable
from dray.scheduler.nodes.image_copies import ImageCopier
from dray.scheduler.planning.reconcile import AssignedTask
from dray.scheduler.planning.reconcile.data.copies import (
    pin_after_copy_removed,
    with_copy_generation,
)
from dray.scheduler.planning.reconcile.data.users import list_tasks
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.interfaces import LeaderInfo, Relay
from dray.scheduler.state.core.lookup import find_node, find_service
from dray.scheduler.state.environment import ApiEnvironment, StateProvider, response_header
from dray.scheduler.store.core.codec import decode_as, encode
from dray.scheduler.store.core.keys import volume_key
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.interface import Committed, Compare, CompareField, Delete, Put, Txn
from dray.views import (
    CopyOptions,
    ExecInput,
    ExecOutput,
    ExecStart,
    FetchImageResponse,
    ImageFetch,
    ImageIdentity,
    ImageInfo,
    ImageQuery,
    InspectImagesResponse,
    ListStorageResponse,
    PortTarget,
    RemoveStorageResponse,
    ResponseHeader,
    SlotState,
    StorageAnswer,
    StorageQuery,
    StorageRemoval,
    StorageRemoved,
    TaskTarget,
    User,
)

_V = TypeVar("_V")

FIRST_MESSAGE_TIMEOUT_S: Final = 10.0  # for the first message of a stream of requests
PORT_MAX: Final = 65_535
_STATES_WITH_CONTAINER: Final = frozenset(
    {SlotState.RUNNING, SlotState.UNHEALTHY, SlotState.STOPPING}
)
_COMMAND_BYTES_MAX: Final = 131_072  # Linux's limit for one argument, applied to the whole command


class StreamHandlers:
    """One scheduler's handlers of the streaming RPCs that a node serves."""

    def __init__(
        self, environment: ApiEnvironment, states: StateProvider, calls: RpcMiddleware
    ) -> None:
        """Store the dependencies; `calls` forwards to the leader."""
        self._environment = environment
        self._states = states
        self._middleware = calls
        self._log_merger = LogMerger(environment, states)
        self._contents = ProjectContentStore(environment)
        self._image_copier = ImageCopier(environment.relays)

    # --- one request ---

    async def stream_logs(self, request: Any, context: Any) -> AsyncIterator[Any]:
        """Stream log lines."""
        async for reply in self.serve_server_stream(
            "StreamLogs", request, context, self._log_replies
        ):
            yield reply

    async def copy_from_task(self, request: Any, context: Any) -> AsyncIterator[Any]:
        """Stream a path of a container as a tar archive."""
        async for reply in self.serve_server_stream(
            "CopyFromTask", request, context, self._copy_from_task_replies
        ):
            yield reply

    async def fetch_image(self, request: Any, context: Any) -> AsyncIterator[Any]:
        """Have a node pull an image, and stream its progress."""
        async for reply in self.serve_server_stream(
            "FetchImage", request, context, self.fetch_image_as_leader
        ):
            yield reply

    async def inspect_images(self, request: Any, context: Any) -> AsyncIterator[Any]:
        """Have a node look images up, and stream what it finds."""
        async for reply in self.serve_server_stream(
            "InspectImages", request, context, self.inspect_images_as_leader
        ):
            yield reply

    async def list_storage(self, request: Any, context: Any) -> AsyncIterator[Any]:
        """Stream what a node's engine stores."""
        async for reply in self.serve_server_stream(
            "ListStorage", request, context, self._list_storage_replies
        ):
            yield reply

    async def remove_storage(self, request: Any, context: Any) -> AsyncIterator[Any]:
        """Have a node remove images and volumes, and stream what became of each."""
        async for reply in self.serve_server_stream(
            "RemoveStorage", request, context, self._remove_storage_replies
        ):
            yield reply

    async def serve_server_stream(
        self,
        method: str,
        request: Any,
        context: Any,
        serve: Callable[[Any], AsyncIterator[Any]],
    ) -> AsyncIterator[Any]:
        """Yield the replies of a call, from here or from the leader."""
        try:
            with self._middleware.authorize_and_log(method, request, context):
                leader = self._forwarding_target(request)
                await self._states.update_index()
                if leader is None:
                    async for reply in serve(request):
                        yield reply
                else:
                    async for reply in self._middleware.stream_from_leader(method, request, leader):
                        yield reply
        except DrayError as error:
            await abort_call(context, error)

    async def _log_replies(self, request: Any) -> AsyncIterator[Any]:
        header = self._response_header()
        async for reply in self._log_merger.stream_responses(request, header):
            yield to_proto(reply, cluster_pb2.StreamLogsResponse)

    async def _copy_from_task_replies(self, request: Any) -> AsyncIterator[Any]:
        source = self.resolve_copy_source(request)
        header = to_proto(self._response_header(), types_pb2.ResponseHeader)
        yield cluster_pb2.CopyFromTaskResponse(header=header)
        async with self._environment.relays.open(*source) as relay:
            async for piece in relay.output():
                if not isinstance(piece, bytes):
                    raise PeerMisbehaved("the node sent no archive")
                yield cluster_pb2.CopyFromTaskResponse(archive=piece)

    async def fetch_image_as_leader(self, request: Any) -> AsyncIterator[Any]:
        """Yield the responses to a `FetchImage` request that is already authorized."""
        image = from_proto(request.image, ImageFetch, name="image")
        if not image.reference:
            raise InvalidRequest("the image needs a reference", context={"field": "image"})
        node_id = find_node(self._states.current().snapshot, request.node).node_id
        if not image.auth:
            auth = await self._contents.read_credentials(
                request.project, registry_of(image.reference)
            )
            image = dataclasses.replace(image, auth=auth)
        header: ResponseHeader | None = self._response_header()
        relay_request = build_fetch_relay(
            self._states.current().snapshot, self._find_tenant(request), request.project, image
        )
        async with self._environment.relays.open(node_id, relay_request) as relay:
            async for progress in relay.output():
                if not isinstance(progress, PullProgress):
                    raise PeerMisbehaved("the node sent something other than pull progress")
                reply = FetchImageResponse(header, progress.done_bytes, progress.total_bytes)
                yield to_proto(reply, cluster_pb2.FetchImageResponse)
                header = None

    async def inspect_images_as_leader(self, request: Any) -> AsyncIterator[Any]:
        """Yield the responses to an `InspectImages` request that is already authorized."""
        query = from_proto(request.query, ImageQuery, name="query")
        references = [image.reference for image in query.images]
        if len(references) > IMAGES_PER_QUERY_MAX or not all(map(is_reference, references)):
            raise InvalidRequest(
                f"a query has at most {IMAGES_PER_QUERY_MAX} images, each with a valid reference",
                context={"field": "query.images"},
            )
        if query.in_registry:
            logins = {
                registry: await self._contents.read_credentials(request.project, registry)
                for registry in set(map(registry_of, references))
            }
            images = tuple(
                dataclasses.replace(image, auth=image.auth or logins[registry_of(image.reference)])
                for image in query.images
            )
            query = dataclasses.replace(query, images=images)
        parts = split_image_query(self._find_tenant(request), request.project, query)
        for relay_request, positions in parts:
            async for header, image in self._query_node(request.node, relay_request, ImageInfo):
                if not 0 <= image.index < len(positions):
                    raise PeerMisbehaved("the node described an image that was not asked for")
                info = dataclasses.replace(image, index=positions[image.index])
                yield to_proto(
                    InspectImagesResponse(header, info), cluster_pb2.InspectImagesResponse
                )

    async def _list_storage_replies(self, request: Any) -> AsyncIterator[Any]:
        relay_request = OpenRelay(storage=from_proto(request.query, StorageQuery, name="query"))
        async for header, listing in self._query_node(request.node, relay_request, StorageAnswer):
            snapshot = self._states.current().snapshot
            node_id = find_node(snapshot, request.node).node_id
            volumes = tuple(
                with_running_operation(
                    snapshot, node_id, with_copy_generation(snapshot, node_id, volume)
                )
                for volume in listing.volumes
            )
            storage = dataclasses.replace(
                listing, volumes=with_mounting_services(snapshot, volumes)
            )
            yield to_proto(ListStorageResponse(header, storage), cluster_pb2.ListStorageResponse)

    async def _remove_storage_replies(self, request: Any) -> AsyncIterator[Any]:
        removal = from_proto(request.removal, StorageRemoval, name="removal")
        relay_request = OpenRelay(remove_storage=removal)
        snapshot = self._states.current().snapshot
        for pin in snapshot.volume_pins.values() if removal.volumes else ():
            if pin.volume in removal.volumes:
                check_editable(snapshot, pin)
        for name in removal.volumes:  # first, since a large removal may outlast the client
            await self._update_pins_for_removal(request.node, name, is_gone=False)
        async for header, done in self._query_node(request.node, relay_request, StorageRemoved):
            if done.name in removal.volumes and not done.problem:
                await self._update_pins_for_removal(request.node, done.name, is_gone=True)
            yield to_proto(RemoveStorageResponse(header, done), cluster_pb2.RemoveStorageResponse)

    async def _update_pins_for_removal(self, node: str, name: str, *, is_gone: bool) -> None:
        """Update the pins of a volume that a user removes, so that its service can start afresh.

        Before the removal it may start empty on the same node; after it, on any node. The pin is
        read from the store, not the mirror: a volume that has just moved has its data elsewhere,
        and an empty one would replace it. The planner writes pins too, so a conflict is retried.
        """
        state, store = self._states.current(), self._environment.store
        snapshot, nodes = (
            state.snapshot,
            state.leader_state.observed.nodes if state.leader_state else {},
        )
        node_id = find_node(snapshot, node).node_id
        for key in [candidate for candidate in snapshot.volume_pins if candidate.volume == name]:
            stored = volume_key(key.project, key.volume)
            while (item := (await store.get(stored)).item) is not None:
                pin = decode_as(item, VolumePin)
                after: VolumePin | None = pin
                if is_gone:
                    after = pin_after_copy_removed(snapshot, nodes, pin, node_id)
                elif pin.node_id == node_id:
                    after = dataclasses.replace(pin, is_made=False)
                if after == pin:
                    break
                unchanged = Compare(stored, CompareField.MOD_REVISION, item.mod_revision)
                change = Delete(stored) if after is None else Put(stored, encode(after))
                txn = Txn((unchanged,), (change,), is_safe_to_retry=True)
                if isinstance(await store.commit(txn), Committed):
                    break

    async def _query_node(
        self, node: str, relay_request: OpenRelay, kind: type[_V]
    ) -> AsyncIterator[tuple[ResponseHeader | None, _V]]:
        """Yield a node's responses, the first one with the response header."""
        record = find_node(self._states.current().snapshot, node)
        header: ResponseHeader | None = self._response_header()
        async with self._environment.relays.open(record.node_id, relay_request) as relay:
            async for message in relay.output():
                if not isinstance(message, kind):
                    raise PeerMisbehaved(f"node {record.name} sent an unexpected response")
                yield header, message
                header = None

    # --- a stream of requests ---

    async def exec(self, requests: AsyncIterator[Any], context: Any) -> AsyncIterator[Any]:
        """Run a command in a running container."""
        async for reply in self._serve_bidirectional(
            "Exec", requests, context, self._exec_via_relay
        ):
            yield reply

    async def forward_port(self, requests: AsyncIterator[Any], context: Any) -> AsyncIterator[Any]:
        """Connect to a port of a running container."""
        async for reply in self._serve_bidirectional(
            "ForwardPort", requests, context, self._connect_via_relay
        ):
            yield reply

    async def _serve_bidirectional(
        self,
        method: str,
        requests: AsyncIterator[Any],
        context: Any,
        serve: Callable[[Any, AsyncIterator[Any]], AsyncIterator[Any]],
    ) -> AsyncIterator[Any]:
        """Yield the responses of a bidirectional streaming call, from here or from the leader."""
        try:
            first = await read_opening_message(requests, "open")
            with self._middleware.authorize_and_log(method, first.open, context):
                leader = self._forwarding_target(first.open)
                await self._states.update_index()
                if leader is None:
                    replies = serve(first.open, requests)
                else:
                    first.open.CopyFrom(self._middleware.mark_forwarded(first.open))
                    replies = self._middleware.forward_bidirectional(
                        method, first, requests, leader
                    )
                async for reply in replies:
                    yield reply
        except DrayError as error:
            await abort_call(context, error)

    async def _exec_via_relay(
        self, opened: Any, requests: AsyncIterator[Any]
    ) -> AsyncIterator[Any]:
        start = from_proto(opened.start, ExecStart, name="start")
        size_bytes = sum(len(word.encode()) for word in start.command)
        if not start.command or size_bytes > _COMMAND_BYTES_MAX:
            raise InvalidRequest(
                f"the command has {size_bytes} bytes; it must have 1 to {_COMMAND_BYTES_MAX}",
                context={"field": "start.command"},
            )
        assigned = self._resolve_running_task(start.target)
        self._check_may_enter(opened, assigned)
        start = _pin_exec_to_task(start, assigned)
        self._check_access(opened, start)
        relay_request = OpenRelay(exec=start)
        async with self._environment.relays.open(assigned.node_id, relay_request) as relay:
            yield cluster_pb2.ExecResponse(
                header=to_proto(self._response_header(), types_pb2.ResponseHeader)
            )
            pump = asyncio.create_task(_pump_exec_input(requests, relay), name="exec input")
            try:
                async for output in relay.output():
                    if not isinstance(output, ExecOutput):
                        raise PeerMisbehaved("the node sent something other than command output")
                    sent = to_proto(output, stream_pb2.ExecOutput)
                    yield cluster_pb2.ExecResponse(output=sent)
            finally:
                await _cancel_and_wait(pump)

    async def _connect_via_relay(
        self, opened: Any, requests: AsyncIterator[Any]
    ) -> AsyncIterator[Any]:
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
            header: Any = to_proto(self._response_header(), types_pb2.ResponseHeader)
            try:
                async for piece in relay.output():
                    if not isinstance(piece, bytes):
                        raise PeerMisbehaved("the node sent something other than connection data")
                    yield cluster_pb2.ForwardPortResponse(header=header, data=piece)
                    header = None
                yield cluster_pb2.ForwardPortResponse(is_end=True)
            finally:
                await _cancel_and_wait(pump)

    async def copy_to_task(self, requests: AsyncIterator[Any], context: Any) -> Any:
        """Unpack a tar archive in a container."""
        return await self._receive_archive("CopyToTask", requests, context, self._receive_copy)

    async def load_image(self, requests: AsyncIterator[Any], context: Any) -> Any:
        """Give a node an image."""
        return await self._receive_archive("LoadImage", requests, context, self._receive_image)

    def resolve_copy_source(self, request: Any) -> tuple[NodeId, OpenRelay]:
        """Return the relay that reads what a request's `options` name, if its caller may."""
        node_id, options = self._resolve_copy(request.options)
        self._check_access(request, options)
        return node_id, OpenRelay(copy_from=options)

    def resolve_copy_destination(self, opened: Any) -> tuple[NodeId, OpenRelay]:
        """Return the relay that writes what a request's `options` name, if its caller may."""
        node_id, options = self._resolve_copy(opened.options)
        if (volume := options.volume) is not None and volume.made is not None:
            # The node checks the label of an existing volume, but would create a missing one.
            snapshot, user = self._states.current().snapshot, parse_user_name(opened.header.caller)
            NameOwnership(snapshot, volume.project, user).check_volume_write(volume.name)
        if volume is None:
            self._check_may_enter(opened, self._resolve_running_task(options.target))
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
            project = snapshot.projects.get(volume.project)
            known = project.spec.volumes if project and volume.is_emptied else ()
            made = next((spec for spec in known if spec.name == volume.name), None)
            resolved = dataclasses.replace(volume, made=made)
            node_id = find_node(snapshot, volume.node).node_id
            return node_id, dataclasses.replace(options, volume=resolved)
        assigned = self._resolve_running_task(options.target)
        return assigned.node_id, dataclasses.replace(
            options, target=TaskTarget(assigned.task.task_id)
        )

    async def _receive_copy(self, opened: Any, requests: AsyncIterator[Any]) -> int:
        return await self._relay_archive(requests, *self.resolve_copy_destination(opened))

    async def _receive_image(self, opened: Any, requests: AsyncIterator[Any]) -> int:
        image, snapshot = _parse_image(opened), self._states.current().snapshot
        tenant = self._find_tenant(opened)
        relay_request = build_load_relay(snapshot, tenant, opened.project, image)
        node_id = find_node(snapshot, opened.node).node_id
        if not opened.source_node:
            return await self._relay_archive(requests, node_id, relay_request)
        lookup = build_source_lookup(tenant, opened.project, image, opened.held_layers)
        source = (find_node(snapshot, opened.source_node).node_id, lookup)
        return await self._image_copier.copy_to_node(node_id, relay_request, [source])

    async def _receive_archive(
        self,
        method: str,
        requests: AsyncIterator[Any],
        context: Any,
        receive: Callable[[Any, AsyncIterator[Any]], Awaitable[int]],
    ) -> Any:
        """Receive an archive, here or at the leader, and return the reply."""
        try:
            first = await read_opening_message(requests, "open")
            with self._middleware.authorize_and_log(method, first.open, context):
                leader = self._forwarding_target(first.open)
                await self._states.update_index()
                if leader is not None:
                    return await self._forward_archive(method, first, requests, leader, context)
                copied_bytes = await receive(first.open, requests)
            await drain_requests(requests, context)
            header = to_proto(self._response_header(), types_pb2.ResponseHeader)
            return getattr(cluster_pb2, f"{method}Response")(
                header=header, copied_bytes=copied_bytes
            )
        except DrayError as error:
            await drain_requests(requests, context)
            await abort_call(context, error)

    async def _relay_archive(
        self, requests: AsyncIterator[Any], node_id: NodeId, relay_request: OpenRelay
    ) -> int:
        """Send an archive to a node; return how many bytes it took, which may be fewer than all."""
        async with self._environment.relays.open(node_id, relay_request) as relay:
            node_result = asyncio.create_task(_wait_for_relay_end(relay), name="archive answer")
            try:
                with contextlib.suppress(Unavailable):  # it closed: the node's result says why
                    await _send_archive(requests, relay, node_result)
                await node_result
            finally:
                await _cancel_and_wait(node_result)
            return relay.copied_bytes

    async def _forward_archive(
        self,
        method: str,
        first: Any,
        requests: AsyncIterator[Any],
        leader: LeaderInfo,
        context: Any,
    ) -> Any:
        first.open.CopyFrom(self._middleware.mark_forwarded(first.open))
        call = self._middleware.open(leader.address, method, is_reply_stream=False)
        pump = asyncio.create_task(forward_requests(first, requests, call), name="copy")
        try:
            await call.initial_metadata()
            await send_response_headers(context)
            await pump
            return await call
        except grpc.aio.AioRpcError as failure:
            raise error_from_leader(failure) from failure
        finally:
            call.cancel()
            await _cancel_and_wait(pump)

    # --- inside ---

    def _forwarding_target(self, request: Any) -> LeaderInfo | None:
        """Return the leader to forward a call to; None: it is answered here.

        Raises:
            NotLeader: There is no leader, or the call was forwarded already.
        """
        if self._environment.is_leader:
            return None
        leader = self._environment.remote_leader()
        if leader is None or request.header.forwarded_by:
            raise NotLeader(
                "there is no leader to reach the nodes through", hint="try again in a moment"
            )
        return leader

    def _find_tenant(self, request: Any) -> User | None:
        return find_tenant(self._states.current().snapshot, parse_user_name(request.header.caller))

    def _check_access(self, request: Any, target: ExecStart | CopyOptions | PortTarget) -> None:
        check_access(self._states.current(), self._find_tenant(request), target)

    def _response_header(self) -> ResponseHeader:
        snapshot = self._environment.mirror.snapshot
        return response_header(self._environment, snapshot, is_observed=True)

    def _resolve_running_task(self, target: TaskTarget) -> AssignedTask:
        """Return the running task that a target names.

        Raises:
            NotFound: There is none.
            FailedPrecondition: It does not run.
        """
        state = self._states.current()
        if target.task_id is not None:
            assigned = state.task_index.find_task(target.task_id)
            if assigned is None or target.project not in ("", assigned.task.slot.project):
                raise NotFound(f"there is no task {target.task_id}", hint="see `dray ps`")
            _check_running(state, assigned, f"task {target.task_id}")
            return assigned
        find_service(state.snapshot, target.project, target.service)
        return _running_task_of_slot(state, target)


def _running_task_of_slot(state: ClusterState, target: TaskTarget) -> AssignedTask:
    """Return the running task of a slot, or of the lowest one that has one."""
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
    if tasks:
        _check_running(state, tasks[0], wanted)
    raise NotFound(f"{wanted} has no task", hint="see `dray ps`")


def _check_running(state: ClusterState, assigned: AssignedTask, name: str) -> None:
    task = state.task_view(assigned)
    if task.state not in _STATES_WITH_CONTAINER:
        reason = f": {task.reason}" if task.reason else ""
        raise FailedPrecondition(
            f"{name} is {task.state.name.lower()}{reason}", hint="see `dray ps`"
        )


def _pin_exec_to_task(start: ExecStart, assigned: AssignedTask) -> ExecStart:
    return dataclasses.replace(start, target=TaskTarget(assigned.task.task_id))


def _parse_image(opened: Any) -> ImageIdentity:
    image = from_proto(opened.image, ImageIdentity, name="image")
    if not image.reference or not image.image_id:
        raise InvalidRequest("the image needs a reference and an id", context={"field": "image"})
    if (layers := image.layers) is None and not opened.source_node:
        return image
    if not (
        layers is not None
        and is_sent(image.reference)
        and 0 <= opened.held_layers <= len(layers.digests) <= LAYERS_MAX
        and len(layers.related) <= IMAGES_PER_QUERY_MAX
        and all(map(is_digest, layers.digests))
        and all(map(is_reference, (image.reference, *layers.related)))
    ):
        raise InvalidRequest(
            "an image that is sent by layer needs a name from `dray.images.sent_reference`, at "
            f"most {LAYERS_MAX} digests and at most {IMAGES_PER_QUERY_MAX} related references",
            context={"field": "image.layers"},
        )
    return image


def _parse_copy_options(message: Any) -> CopyOptions:
    options = from_proto(message, CopyOptions, name="options")
    if not options.path.startswith("/"):
        raise InvalidRequest(
            f"{options.path[:100]!r} is not an absolute path", context={"field": "options.path"}
        )
    return options


async def read_opening_message(requests: AsyncIterator[Any], field: str) -> Any:
    """Return the first message of a stream, which opens it."""
    try:
        async with asyncio.timeout(FIRST_MESSAGE_TIMEOUT_S):
            first = await anext(requests)
    except (StopAsyncIteration, TimeoutError) as error:
        raise InvalidRequest("the stream has no first message") from error
    if first.WhichOneof("message") != field:
        raise InvalidRequest(f"the first message of the stream must be `{field}`")
    return first


async def _pump_exec_input(requests: AsyncIterator[Any], relay: Relay) -> None:
    """Send a user's input to the node until it ends; a failure there ends the output as well."""
    try:
        async for request in requests:
            if request.WhichOneof("message") != "input":
                return
            await relay.send(from_proto(request.input, ExecInput))
    except DrayError:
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


async def drain_requests(requests: AsyncIterator[Any], context: Any) -> None:
    """Read a stream to its end: gRPC may lose the response to a client that is still writing."""
    await send_response_headers(context)
    async for _ in requests:
        continue


async def _wait_for_relay_end(relay: Relay) -> None:
    """Wait until a node is done, and raise its error."""
    async for _ in relay.output():
        continue


async def _send_archive(
    requests: AsyncIterator[Any], relay: Relay, node_result: asyncio.Task[None]
) -> None:
    """Send the chunks of a user's archive to the node until it has responded."""
    async for request in requests:
        if node_result.done():
            return
        if request.WhichOneof("message") != "archive":
            raise InvalidRequest("messages after the first must be chunks of an archive")
        if len(request.archive) > CHUNK_BYTES_MAX:
            raise InvalidRequest(f"a chunk may have at most {CHUNK_BYTES_MAX} bytes")
        await relay.send(request.archive)
    await relay.end_input()


async def _cancel_and_wait(task: asyncio.Task[Any]) -> None:
    """Cancel a task and wait for its end."""
    task.cancel()
    await asyncio.wait({task})


def check_access(
    state: ClusterState, tenant: User | None, request: ExecStart | CopyOptions | PortTarget
) -> None:
    """Refuse a tenant's access to a container or volume with more privileges than it is allowed.

    Args:
        state: The cluster.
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
    if assigned := tasks.find_task(request.target.task_id):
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
