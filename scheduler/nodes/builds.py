"""Has a node build the images of a commit."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterable, Callable

from dray.cluster.builds import BuildOrder, BuildReport, BuiltImage
from dray.cluster.relay_messages import OpenRelay
from dray.convert import CHUNK_BYTES_MAX
from dray.errors import FailedPrecondition, Unavailable
from dray.names import NodeId
from dray.scheduler.state.core.interfaces import Relay, RelayBroker
from dray.utils.timeouts import cancel_and_wait


async def build_on_node(
    relays: RelayBroker,
    node_id: NodeId,
    order: BuildOrder,
    archive: AsyncIterable[bytes],
    on_output: Callable[[str], None],
    on_image: Callable[[BuiltImage], None] = lambda _: None,
) -> tuple[BuiltImage, ...]:
    """Return the built images, with their bases. Cancelling the call cancels the build.

    The node limits the build's time, and lets it wait for an earlier one.

    Raises:
        Unimplemented: The node's version of dray cannot build.
        Unavailable: The node or its Docker was lost, or lacks what a build needs.
        ResourceExhausted: The build needs more memory or disk space than it may use on this node.
        DrayError: The build has failed or timed out, or `archive` has raised it.
    """
    async with relays.open(node_id, OpenRelay(build=order)) as relay:
        sending = asyncio.create_task(_send_archive(relay, archive), name="build files")
        reading = asyncio.create_task(
            _read_reports(relay, on_output, on_image), name="build reports"
        )
        try:
            await asyncio.wait({sending, reading}, return_when=asyncio.FIRST_COMPLETED)
            if not reading.done():
                sending.result()
            images = await reading
        finally:
            await cancel_and_wait(sending)
            await cancel_and_wait(reading)
    if missing := set(order.services) - {image.service for image in images}:
        raise FailedPrecondition(f"the node reported no image for {', '.join(sorted(missing))}")
    return images


async def _send_archive(relay: Relay, archive: AsyncIterable[bytes]) -> None:
    async for chunk in archive:
        try:
            for start in range(0, len(chunk), CHUNK_BYTES_MAX):
                await relay.send(chunk[start : start + CHUNK_BYTES_MAX])
        except Unavailable:  # the relay has ended, and its output tells why
            return
    with contextlib.suppress(Unavailable):  # likewise
        await relay.end_input()


async def _read_reports(
    relay: Relay, on_output: Callable[[str], None], on_image: Callable[[BuiltImage], None]
) -> tuple[BuiltImage, ...]:
    images = []
    async for report in relay.output():
        if isinstance(report, BuildReport):
            if report.output:
                on_output(report.output)
            if report.image is not None:
                images.append(report.image)
                on_image(report.image)
    return tuple(images)
