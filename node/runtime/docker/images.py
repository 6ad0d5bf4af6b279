"""Looks images up in the engine, and copies them as archives without tags."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from typing import Final

from dray.errors import InvalidRequest, NotFound, ResourceExhausted, Unavailable
from dray.images import DISK_FULL_KEY, repository_of
from dray.node.runtime.docker.client import EngineApiError, EngineClient, quote_path_segment
from dray.node.runtime.docker.core.errors import classify_pull_error, to_single_line
from dray.node.runtime.docker.http import EngineStream
from dray.node.runtime.docker.load import UNPACK_TIMEOUT_S, read_load_result
from dray.node.runtime.docker.pull import (
    find_image,
    matches_platform,
    split_name_and_tag,
)
from dray.node.runtime.interface import RefusalKind
from dray.views import ImageInfo, ImageLookup

__all__ = [
    "import_image",
    "inspect_image",
    "load_untagged_image",
    "open_image_archive",
    "remove_if_unnamed",
    "tag_image",
]

IMAGE_EXPORT_TIMEOUT_S: Final = 300.0  # the engine packs a whole image before it responds
_LOADED_ID_PREFIX: Final = "Loaded image ID: "
_UNPACK_ERROR_PREFIX: Final = "Error unpacking image "  # containerd's store keeps the image


async def inspect_image(client: EngineClient, lookup: ImageLookup) -> ImageInfo:
    """Return the id and the digests of a local image; see `Runtime.inspect_image`."""
    image = await find_image(client, lookup.image_id or lookup.reference)
    if image is None or not matches_platform(image, lookup.platform):
        return ImageInfo()
    repository = repository_of(lookup.reference)
    names = (name for name in image.get("RepoDigests") or () if repository_of(name) == repository)
    digests = sorted({name.partition("@")[2] for name in names})
    return ImageInfo(image_id=image["Id"], digests=tuple(digests))


@contextlib.asynccontextmanager
async def open_image_archive(
    client: EngineClient, image_id: str
) -> AsyncIterator[AsyncIterator[bytes]]:
    """Yield an image as an archive; asked for by its id, it has no tags."""
    path = f"/images/{quote_path_segment(image_id)}/get"
    async with client.stream("GET", path, answer_timeout_s=IMAGE_EXPORT_TIMEOUT_S) as stream:
        if stream.status >= 400:
            text = to_single_line(await stream.read_error_message())
            raise NotFound(text) if stream.status == 404 else Unavailable(text)
        yield _iter_body(stream)


async def _iter_body(stream: EngineStream) -> AsyncIterator[bytes]:
    while piece := await stream.read():
        yield piece


async def import_image(client: EngineClient, reference: str, chunks: AsyncIterator[bytes]) -> None:
    """Load an archive of `open_image_archive` and tag its image; see `Runtime.import_image`."""
    await tag_image(client, await load_untagged_image(client, chunks), reference)


async def load_untagged_image(client: EngineClient, chunks: AsyncIterator[bytes]) -> str:
    """Load an archive of one image without tags, and return the image's id.

    Raises:
        InvalidRequest: The engine refused the archive, or could not unpack it.
        ResourceExhausted: The disk is full.
    """
    async with client.stream(
        "POST",
        "/images/load",
        query={"quiet": "1"},
        headers={"Content-Type": "application/x-tar"},
        upload=chunks,
        answer_timeout_s=UNPACK_TIMEOUT_S,
    ) as stream:
        problem, lines = await read_load_result(stream)
    ids = [
        line.removeprefix(_LOADED_ID_PREFIX) for line in lines if line.startswith(_LOADED_ID_PREFIX)
    ]
    for line in lines:
        if line.startswith(_UNPACK_ERROR_PREFIX):
            problem = to_single_line(line)
            for image_id in ids:
                await remove_if_unnamed(client, image_id)
    if problem and classify_pull_error(stream.status, problem).kind is RefusalKind.DISK_FULL:
        raise ResourceExhausted(
            f"the disk is full: {problem}",
            hint="see `dray system df`",
            context={DISK_FULL_KEY: "true"},
        )
    if problem or len(ids) != 1:
        raise InvalidRequest(problem or f"the archive has {len(ids)} images without a tag, not 1")
    return ids[0]


async def remove_if_unnamed(client: EngineClient, image_id: str) -> None:
    """Remove an image unless it has a name, which shows that it was there before."""
    image = await find_image(client, image_id)
    if image is not None and not image.get("RepoTags") and not image.get("RepoDigests"):
        with contextlib.suppress(EngineApiError):
            await client.call("DELETE", f"/images/{quote_path_segment(image_id)}")


async def tag_image(client: EngineClient, image_id: str, reference: str) -> None:
    """Give a local image a name."""
    name, tag = split_name_and_tag(reference)
    await client.call(
        "POST", f"/images/{quote_path_segment(image_id)}/tag", query={"repo": name, "tag": tag}
    )
