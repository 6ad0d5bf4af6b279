"""Implements the client's streaming calls: logs, exec, copies, images and watches.

A stream is opened on a scheduler that has just responded. Only `watch` reconnects when it breaks,
resuming from the last revision. An exec or copy is never retried.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any, Final

import grpc

from dray import views
from dray.api.v1 import cluster_pb2, node_pb2, stream_pb2
from dray.client.base import ClientCore
from dray.client.channels import to_dray_error
from dray.convert import CHUNK_BYTES_MAX, from_proto, to_proto
from dray.errors import DrayError, PeerMisbehaved, Unavailable, Unimplemented
from dray.utils.backoff import Backoff

_RECONNECT_BACKOFF: Final = Backoff(first_s=0.05, max_s=2.0)
_FAILURES_MAX: Final = 30  # consecutive failures of a watch, about 50 s


class ExecSession:
    """A command that runs in a container."""

    def __init__(self, call: Any, core: ClientCore) -> None:
        self._call = call
        self._client = core
        self._replies = _read_replies(call, core)
        self._first_reply_lock = asyncio.Lock()
        self._has_awaited_first_reply = False
        self._start_error: DrayError | None = None

    async def send(self, message: views.ExecInput) -> None:
        """Send input, EOF, a terminal size or a signal; waits under backpressure.

        Raises:
            DrayError: The command has ended, or was refused.
        """
        sent = to_proto(message, stream_pb2.ExecInput)
        await self._wait_until_accepted()
        await _write_message(self._call, cluster_pb2.ExecRequest(input=sent), self._client)

    async def output(self) -> AsyncIterator[views.ExecOutput]:
        """Yield the command's output; the last item carries its exit code.

        Raises:
            DrayError: The command could not be run, or the connection was lost and its outcome is
                unknown.
        """
        await self._wait_until_accepted()
        is_ended = False
        try:
            async for reply in self._replies:
                if reply.HasField("output"):
                    output = from_proto(reply.output, views.ExecOutput)
                    is_ended = output.exit_code is not None
                    yield output
        except DrayError:
            if not is_ended:  # otherwise input has only crossed the end of the call
                raise
        if not is_ended:
            raise PeerMisbehaved("the command's stream ended without an exit code")

    async def _wait_until_accepted(self) -> None:
        """Wait for the first response, which has only a header.

        gRPC replaces the status of a call with INTERNAL if a write crosses its end, so input that
        is sent earlier could hide a refusal.

        Raises:
            DrayError: The command was refused.
        """
        async with self._first_reply_lock:
            if not self._has_awaited_first_reply:
                self._has_awaited_first_reply = True
                try:
                    await anext(self._replies, None)
                except DrayError as error:
                    self._start_error = error
        if self._start_error is not None:
            raise self._start_error


class StreamCalls(ClientCore):
    """The streaming calls of a client."""

    async def stream_logs(
        self,
        query: views.LogQuery,
        *,
        previous: bool = False,
        revision: int | None = None,
        grep: str = "",
    ) -> AsyncGenerator[views.StreamLogsResponse]:
        """Yield log lines, merged in time order, and notes about missing ones.

        Args:
            query: Which lines. The other arguments, if given, replace its fields.
            previous: Only the container of each slot that ended last.
            revision: Only containers of this revision of the query's one service.
            grep: Only lines that match this regular expression (RE2), searched on the nodes.

        Raises:
            DrayError: The call was refused, or the stream broke: lines may be missing.
        """
        query = replace(
            query,
            previous=previous or query.previous,
            revision=query.revision if revision is None else revision,
            grep=grep or query.grep,
        )
        request = cluster_pb2.StreamLogsRequest(query=to_proto(query, stream_pb2.LogQuery))
        async for reply in self._stream_and_decode(request, views.StreamLogsResponse):
            self.note(reply.header)
            if reply.header and not reply.supports_pages and (query.page or query.search):
                raise Unimplemented(  # it would send all lines
                    "the leader cannot page through logs or search them for plain text",
                    hint="it runs an older version of dray: upgrade it",
                )
            yield reply

    async def watch(
        self,
        kinds: Sequence[views.WatchKind],
        project: str = "",
        *,
        with_usage: bool = False,
        is_patient: bool = False,
        with_environment: bool = True,
        on_break: Callable[[DrayError], None] | None = None,
    ) -> AsyncGenerator[views.WatchResponse]:
        """Yield the current objects, then every change; resumes after a broken connection.

        A reply with `is_reset` means: discard everything received so far. Nothing is lost or
        duplicated, except that observed state is sent again after a resume.

        Args:
            kinds: The kinds of object to watch.
            project: Only of this one; empty: of all.
            with_usage: Include the resource usage of tasks and nodes.
            is_patient: Retry forever while the cluster is unreachable.
            with_environment: With the environments of services: most of a large project.
            on_break: Called with the error before each reconnect.

        Raises:
            DrayError: The call was refused, or the cluster could not be reached for about a minute.
        """
        request = cluster_pb2.WatchRequest(
            kinds=[cluster_pb2.WatchKind.ValueType(kind.value) for kind in kinds],
            project=project,
            with_usage=with_usage,
            without_environment=not with_environment,
        )
        failures, is_synced = 0, False
        while True:
            request.header.CopyFrom(self.header())
            replies = self.channels.stream("Watch", request, cluster_pb2.WatchResponse)
            try:
                async for message in replies:
                    failures = 0
                    reply = from_proto(message, views.WatchResponse)
                    self.note(reply.header)
                    is_synced = (is_synced and not reply.is_reset) or reply.is_complete
                    if is_synced:
                        request.after_revision = reply.header.store_revision
                        request.generation = reply.header.generation
                    yield reply
                error: DrayError = Unavailable("the watch ended")
            except DrayError as failure:
                error = failure
            failures += 1
            if not error.retryable or (failures >= _FAILURES_MAX and not is_patient):
                raise error
            if on_break is not None:
                on_break(error)
            if not is_synced:
                yield views.WatchResponse(is_reset=True)  # the initial state was incomplete
            await self.clock.sleep(_RECONNECT_BACKOFF.delay_s(failures, self.rng))

    @asynccontextmanager
    async def exec(self, start: views.ExecStart) -> AsyncIterator[ExecSession]:
        """Run a command in a running container; leaving the context cancels the call.

        Raises:
            DrayError: The scheduler could not be reached. A refusal comes from the session.
        """
        await self._select_reachable_scheduler()
        call = self.channels.open("Exec", cluster_pb2.ExecResponse, is_reply_stream=True)
        try:
            opened = cluster_pb2.ExecOpen(
                header=self.header(), start=to_proto(start, stream_pb2.ExecStart)
            )
            await _write_message(call, cluster_pb2.ExecRequest(open=opened), self)
            yield ExecSession(call, self)
        finally:
            call.cancel()

    async def forward_port(
        self, target: views.PortTarget, data: AsyncIterable[bytes]
    ) -> AsyncGenerator[bytes]:
        """Connect to a TCP port of a running container; yield what it sends until it closes.

        Args:
            target: The task and port.
            data: The bytes to send, in chunks of any size. Its end half-closes the connection.

        Raises:
            DrayError: Nothing listens there, the call was refused, or the connection was lost.
        """
        await self._select_reachable_scheduler()
        call = self.channels.open(
            "ForwardPort", cluster_pb2.ForwardPortResponse, is_reply_stream=True
        )
        opened = cluster_pb2.ForwardPortOpen(
            header=self.header(), target=to_proto(target, stream_pb2.PortTarget)
        )
        sending = None
        try:
            await _write_message(call, cluster_pb2.ForwardPortRequest(open=opened), self)
            async for reply in _read_replies(call, self):
                if sending is None:  # writing earlier could hide a refusal
                    sending = asyncio.create_task(_send_port_data(call, data, self))
                if reply.is_end:
                    return
                if reply.data:
                    yield reply.data
            raise Unavailable("the connection to the container was lost")
        finally:
            call.cancel()
            if sending is not None:
                sending.cancel()
                await asyncio.wait({sending})

    async def copy_to_task(
        self, options: views.CopyOptions, archive: AsyncIterable[bytes]
    ) -> views.CopyToTaskResponse:
        """Unpack a tar archive in a container.

        Args:
            options: Where to.
            archive: Pieces of it, of any size.

        Raises:
            DrayError: The call was refused or broke off; what was unpacked by then stays.
        """
        opened = cluster_pb2.CopyOpen(options=to_proto(options, stream_pb2.CopyOptions))
        reply = await self._send_archive("CopyToTask", opened, archive)
        return from_proto(reply, views.CopyToTaskResponse)

    async def load_image(
        self,
        node: str,
        image: views.ImageIdentity,
        archive: AsyncIterable[bytes],
        *,
        project: str = "",
        source_node: str = "",
        held_layers: int = 0,
        accepts_any_source: bool = False,
    ) -> views.LoadImageResponse:
        """Upload an image to a node, without a registry.

        Args:
            node: The node's name or id.
            image: Which image.
            archive: The output of `docker save`, in chunks of any size. Empty: only check whether
                the node has the image.
            project: The project that it is for. A tenant must name one, and only that project gets
                the image.
            source_node: A node that has the image, which is copied from there instead of `archive`;
                needs `image.layers`.
            held_layers: How many of the lowest layers that copy omits.
            accepts_any_source: The leader may choose another source, so that the copies to many
                nodes form a tree. The response names it.

        Raises:
            NotFound: There is no such node; or it has no such image, and the archive was empty.
                With `image.layers`, `context["held_layers"]` then tells how many of them the node
                has.
            DrayError: The call was refused or interrupted; the node never keeps a partial image.
        """
        identity = to_proto(image, stream_pb2.ImageIdentity)
        opened = cluster_pb2.LoadImageOpen(
            node=node,
            image=identity,
            project=project,
            source_node=source_node,
            held_layers=held_layers,
            accepts_any_source=accepts_any_source,
        )
        reply = await self._send_archive("LoadImage", opened, archive)
        return from_proto(reply, views.LoadImageResponse)

    async def _send_archive(self, method: str, opened: Any, archive: AsyncIterable[bytes]) -> Any:
        """Send the opening message and then an archive; return the reply.

        The server sends its response headers early when it needs no more data.
        """
        await self._select_reachable_scheduler()
        opened.header.CopyFrom(self.header())
        message = getattr(cluster_pb2, f"{method}Request")
        reply = getattr(cluster_pb2, f"{method}Response")
        call = self.channels.open(method, reply, is_reply_stream=False)
        early_response = asyncio.create_task(call.initial_metadata())
        try:
            await _write_message(call, message(open=opened), self)
            async for piece in archive:
                if early_response.done():
                    break
                for start in range(0, len(piece), CHUNK_BYTES_MAX):
                    with contextlib.suppress(Unavailable):  # it has ended: the reply says how
                        await _write_message(
                            call, message(archive=piece[start:][:CHUNK_BYTES_MAX]), self
                        )
            if not call.done():
                await call.done_writing()
            return await call
        except grpc.aio.AioRpcError as failure:
            raise to_dray_error(failure, self.channels.host) from failure
        finally:
            call.cancel()
            early_response.cancel()
            await asyncio.wait({early_response})

    async def fetch_image(
        self, node: str, image: views.ImageFetch, *, project: str = ""
    ) -> AsyncGenerator[views.FetchImageResponse]:
        """Make a node pull an image from its registry; yield the progress.

        Nothing is yielded when the node has the image already; at the end it has it.

        Args:
            node: The node's name or id.
            image: Which image.
            project: The project whose credentials are used when `image` has none; empty: none.

        Raises:
            NotFound: There is no such node; or no such image, which `context["image"]` then names.
            PermissionDenied: The registry wants other credentials; `context` as above.
            DrayError: The call was refused or broke off; another try may succeed.
        """
        request = cluster_pb2.FetchImageRequest(
            node=node, image=to_proto(image, stream_pb2.ImageFetch), project=project
        )
        async for reply in self._stream_and_decode(request, views.FetchImageResponse):
            yield reply

    async def inspect_images(
        self, node: str, query: views.ImageQuery, *, project: str = ""
    ) -> AsyncGenerator[views.ImageInfo]:
        """Look up images in a node's engine or in their registries; yield each result.

        Args:
            node: The node's name or id.
            query: Which images, and where to look.
            project: The project whose credentials are used for images without any; empty: none.

        Raises:
            NotFound: There is no such node.
            DrayError: The call was refused or broke off; another try may succeed.
        """
        request = cluster_pb2.InspectImagesRequest(
            node=node, query=to_proto(query, stream_pb2.ImageQuery), project=project
        )
        async for reply in self._stream_and_decode(request, views.InspectImagesResponse):
            yield reply.image

    async def list_storage(
        self, node: str, *, with_sizes: bool = False, from_records: bool = False
    ) -> views.StorageAnswer:
        """Return the images and volumes that a node's engine stores.

        Args:
            node: The node's name or id.
            with_sizes: Also measure volumes and the build cache, which takes longer.
            from_records: List only the volumes that the cluster has recorded, which also works
                while the node is down.
        """
        request = cluster_pb2.ListStorageRequest(
            node=node, query=node_pb2.StorageQuery(with_sizes=with_sizes), from_records=from_records
        )
        images: list[views.StoredImage] = []
        volumes: list[views.StoredVolume] = []
        directories: list[views.StoredVolume] = []
        cache_bytes = None
        async for reply in self._stream_and_decode(request, views.ListStorageResponse):
            part = reply.storage
            if part is not None:
                images += part.images
                volumes += part.volumes
                directories += part.directories
                cache_bytes = part.build_cache_bytes if cache_bytes is None else cache_bytes
        return views.StorageAnswer(tuple(images), tuple(volumes), cache_bytes, tuple(directories))

    async def remove_storage(
        self, node: str, removal: views.StorageRemoval
    ) -> AsyncGenerator[views.StorageRemoved]:
        """Remove images, volumes and build cache from a node; yield each outcome.

        Args:
            node: The node's name or id.
            removal: What to remove. Anything in use by a container is kept and reported.
        """
        request = cluster_pb2.RemoveStorageRequest(
            node=node, removal=to_proto(removal, node_pb2.StorageRemoval)
        )
        async for reply in self._stream_and_decode(request, views.RemoveStorageResponse):
            removed = reply.removed
            if removed is not None:
                yield removed

    async def copy_from_task(self, options: views.CopyOptions) -> AsyncGenerator[bytes]:
        """Yield a tar archive of a path in a container, in chunks of at most 64 KiB.

        Raises:
            DrayError: The call was refused or interrupted; the archive is incomplete.
        """
        request = cluster_pb2.CopyFromTaskRequest(
            header=self.header(), options=to_proto(options, stream_pb2.CopyOptions)
        )
        await self._select_reachable_scheduler()
        replies = self.channels.stream("CopyFromTask", request, cluster_pb2.CopyFromTaskResponse)
        async for reply in replies:
            if reply.archive:
                yield reply.archive

    async def _stream_and_decode[V](self, request: Any, reply_class: type[V]) -> AsyncGenerator[V]:
        """Make the streaming RPC named after the request's type, and convert its replies."""
        await self._select_reachable_scheduler()
        request.header.CopyFrom(self.header())
        method = request.DESCRIPTOR.name.removesuffix("Request")
        replies = self.channels.stream(method, request, getattr(cluster_pb2, f"{method}Response"))
        async with contextlib.aclosing(replies):
            async for message in replies:
                yield from_proto(message, reply_class)

    async def _select_reachable_scheduler(self) -> None:
        """Select a reachable scheduler, using a call that is safe to retry.

        Raises:
            DrayError: None responds.
        """
        if self.channels.has_just_responded:
            return
        request = cluster_pb2.GetClusterInfoRequest(header=self.header())
        reply = cluster_pb2.GetClusterInfoResponse
        await self.channels.unary("GetClusterInfo", request, reply, is_write=False)


async def _send_port_data(call: Any, data: AsyncIterable[bytes], core: ClientCore) -> None:
    """Send the outgoing data and EOF; the receiving side reports failures."""
    message = cluster_pb2.ForwardPortRequest
    with contextlib.suppress(DrayError):  # the receiving side reports the failure
        async for piece in data:
            for start in range(0, len(piece), CHUNK_BYTES_MAX):
                await _write_message(call, message(data=piece[start:][:CHUNK_BYTES_MAX]), core)
        await _write_message(call, message(is_end=True), core)


async def _write_message(call: Any, message: Any, core: ClientCore) -> None:
    """Write a message to a stream, converting gRPC failures to `DrayError`."""
    try:
        await call.write(message)
    except grpc.aio.AioRpcError as failure:
        raise to_dray_error(failure, core.channels.host) from failure
    except (grpc.aio.UsageError, asyncio.InvalidStateError) as misuse:
        raise Unavailable("the call has ended", retryable=False) from misuse


async def _read_replies(call: Any, core: ClientCore) -> AsyncIterator[Any]:
    try:
        async for reply in call:
            yield reply
    except grpc.aio.AioRpcError as failure:
        raise to_dray_error(failure, core.channels.host) from failure
