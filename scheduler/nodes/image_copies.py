"""Relays an image from a node that has it to a node that cannot pull it from the registry."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Iterable
from typing import Final

from dray.cluster.node_messages import OpenRelay
from dray.errors import DrayError, ErrorCode, NotFound, PeerMisbehaved, Unavailable
from dray.names import NodeId
from dray.scheduler.api.core.interfaces import RelayBroker
from dray.views import ImageLookup

__all__ = ["ImageCopier"]

CONCURRENT_COPIES_MAX: Final = 4  # at a time: every byte passes through the leader
READ_TIMEOUT_S: Final = 300.0  # an engine packs a whole image before it sends the first byte

_IMAGE_MISSING_CODES: Final = (ErrorCode.NOT_FOUND, ErrorCode.UNIMPLEMENTED)


class ImageCopier:
    """The copies of images that this scheduler relays."""

    def __init__(self, relays: RelayBroker) -> None:
        """Start without copies."""
        self._relays = relays
        self._copy_semaphore = asyncio.Semaphore(CONCURRENT_COPIES_MAX)

    async def stream_archive(
        self, sources: Iterable[tuple[NodeId, ImageLookup]]
    ) -> AsyncGenerator[bytes, None]:
        """Yield the archive from the first node that has the image.

        Raises:
            NotFound: No node has it.
            Unavailable: A node that may have it failed, or the copy broke off.
        """
        failure = ""
        for node_id, lookup in sources:
            has_begun = False
            try:
                async with (
                    self._copy_semaphore,
                    contextlib.aclosing(self._read_from_node(node_id, lookup)) as pieces,
                ):
                    async for piece in pieces:
                        has_begun = True
                        yield piece
            except DrayError as error:
                if has_begun:
                    raise Unavailable(f"the copy was interrupted: {error.message}") from error
                failure = failure if error.code in _IMAGE_MISSING_CODES else error.message
            if has_begun:
                return
        raise Unavailable(failure) if failure else NotFound("no other node has the image")

    async def _read_from_node(
        self, node_id: NodeId, lookup: ImageLookup
    ) -> AsyncGenerator[bytes, None]:
        async with self._relays.open(node_id, OpenRelay(save_image=lookup)) as relay:
            output = relay.output()
            while True:
                try:
                    async with asyncio.timeout(READ_TIMEOUT_S):
                        piece = await anext(output, None)
                except TimeoutError:
                    raise Unavailable(f"a node sent nothing for {READ_TIMEOUT_S:g} s") from None
                if piece is None:
                    return
                if not isinstance(piece, bytes):
                    raise PeerMisbehaved("the node sent no archive")
                yield piece
