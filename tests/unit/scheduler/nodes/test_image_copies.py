"""The leader relays an image from the first node that has it, and never joins two archives."""

from __future__ import annotations

import asyncio
import contextlib
from types import SimpleNamespace

import pytest

from dray.errors import NotFound, Unavailable, Unimplemented
from dray.scheduler.nodes import images
from dray.scheduler.nodes.images import ImageStreamer
from dray.views import ImageLookup
from tests.support.builders import node_id


async def copy(*scripts: list[bytes | Exception]) -> bytes:
    """Return the archive, when each node sends and raises what its script has."""
    by_node = {node_id(number): script for number, script in enumerate(scripts, 1)}

    @contextlib.asynccontextmanager
    async def open_relay(node, request):
        async def output():
            for item in by_node[node]:
                if isinstance(item, Exception):
                    raise item
                yield item

        yield SimpleNamespace(output=output)

    copies = ImageStreamer(SimpleNamespace(open=open_relay))
    sources = [(node, ImageLookup("app:1")) for node in by_node]
    return b"".join([piece async for piece in copies.stream_archive(sources)])


async def test_nodes_that_cannot_send_the_image_are_skipped() -> None:
    """They lack it, are of an older release, or are gone."""
    failing = ([NotFound("no")], [Unimplemented("old")], [Unavailable("gone")])
    assert await copy(*failing, [b"a", b"b"], [b"c"]) == b"ab"


async def test_a_missing_image_is_not_found_and_a_failed_copy_is_unavailable() -> None:
    """A node that failed may have it, and a copy that broke off begins again."""
    with pytest.raises(NotFound):
        await copy([NotFound("no")], [Unimplemented("old")])
    with pytest.raises(Unavailable, match="gone"):
        await copy([Unavailable("gone")], [NotFound("no")])
    with pytest.raises(Unavailable, match="was interrupted"):
        await copy([b"a", NotFound("removed")], [b"b"])


async def test_a_source_that_stalls_is_asked_last_the_next_time(monkeypatch) -> None:
    """Empty pieces, which only show progress, are not passed on."""
    monkeypatch.setattr(images, "STALL_TIMEOUT_S", 0.0)

    @contextlib.asynccontextmanager
    async def open_relay(node, request):
        async def output():
            yield b""
            yield node.encode()
            if node == node_id(1):
                await asyncio.Event().wait()

        yield SimpleNamespace(output=output)

    copies = ImageStreamer(SimpleNamespace(open=open_relay))
    sources = [(node_id(number), ImageLookup("app:1")) for number in (1, 2)]
    with pytest.raises(Unavailable, match="sent nothing"):
        _ = [piece async for piece in copies.stream_archive(sources)]
    assert [piece async for piece in copies.stream_archive(sources)] == [node_id(2).encode()]
