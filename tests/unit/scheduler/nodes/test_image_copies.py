"""The leader relays an image from the first node that has it, and never joins two archives."""

from __future__ import annotations

import contextlib
from types import SimpleNamespace

import pytest

from dray.errors import NotFound, Unavailable, Unimplemented
from dray.scheduler.nodes.image_copies import ImageCopier
from dray.views import ImageLookup
from tests.builders import node_id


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

    copies = ImageCopier(SimpleNamespace(open=open_relay))
    sources = [(node, ImageLookup("app:1")) for node in by_node]
    return b"".join([piece async for piece in copies.stream_archive(sources)])


async def test_nodes_that_cannot_send_the_image_are_skipped() -> None:
    """They lack it, are of an older release, or are gone."""
    failing = ([NotFound("no")], [Unimplemented("old")], [Unavailable("gone")])
    assert await copy(*failing, [b"a", b"b"], [b"c"]) == b"ab"


async def test_only_a_missing_image_is_final() -> None:
    """A node that failed may have it, and a copy that broke off begins again."""
    with pytest.raises(NotFound):
        await copy([NotFound("no")], [Unimplemented("old")])
    with pytest.raises(Unavailable, match="gone"):
        await copy([Unavailable("gone")], [NotFound("no")])
    with pytest.raises(Unavailable, match="was interrupted"):
        await copy([b"a", NotFound("removed")], [b"b"])
