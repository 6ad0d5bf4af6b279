"""Looks images up in the engine and in registries, and copies them as archives without tags."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from typing import Final

from dray.errors import DeadlineExceeded, InvalidRequest, NotFound, PeerMisbehaved, Unavailable
from dray.images import is_digest, repository_of
from dray.node.runtime.docker.client import EngineClient, quote_path_segment
from dray.node.runtime.docker.core.errors import classify_pull_error, to_single_line
from dray.node.runtime.docker.http import EngineStream
from dray.node.runtime.docker.load import UNPACK_TIMEOUT_S, read_load_result
from dray.node.runtime.docker.pull import (
    build_auth_header,
    find_image,
    matches_platform,
    split_name_and_tag,
)
from dray.node.runtime.interface import RefusalKind, Refused, RegistryCredentials
from dray.views import ImageInfo, ImageLookup

__all__ = ["import_image", "inspect_image", "open_image_archive", "resolve_image"]

RESOLVE_TIMEOUT_S: Final = 15.0
IMAGE_EXPORT_TIMEOUT_S: Final = 300.0  # the engine packs a whole image before it responds
_DESCRIPTOR_BYTES_MAX: Final = 1_048_576
_LOADED_ID_PREFIX: Final = "Loaded image ID: "


async def inspect_image(client: EngineClient, lookup: ImageLookup) -> ImageInfo:
    """Return the id and the digests of a local image; see `Runtime.inspect_image`."""
    image = await find_image(client, lookup.image_id or lookup.reference)
    if image is None or not matches_platform(image, lookup.platform):
        return ImageInfo()
    repository = repository_of(lookup.reference)
    names = (name for name in image.get("RepoDigests") or () if repository_of(name) == repository)
    digests = sorted({name.partition("@")[2] for name in names})
    return ImageInfo(image_id=image["Id"], digests=tuple(digests))


async def resolve_image(
    client: EngineClient, reference: str, credentials: RegistryCredentials | None
) -> str | Refused:
    """Return the digest that a registry has for a reference; see `Runtime.resolve_image`."""
    name, tag = split_name_and_tag(reference)
    target = f"{name}@{tag}" if "@" in reference else f"{name}:{tag}"
    path, headers = (
        f"/distribution/{quote_path_segment(target)}/json",
        build_auth_header(credentials, reference),
    )
    try:
        async with (
            asyncio.timeout(RESOLVE_TIMEOUT_S),
            client.stream(
                "GET", path, headers=headers, answer_timeout_s=IMAGE_EXPORT_TIMEOUT_S
            ) as stream,
        ):
            if stream.status >= 400:
                return classify_pull_error(stream.status, await stream.read_error_message())
            body = await stream.read_exactly(_DESCRIPTOR_BYTES_MAX)
    except (DeadlineExceeded, TimeoutError):
        text = f"the registry sent nothing for {RESOLVE_TIMEOUT_S:g} s"
        return Refused(RefusalKind.REGISTRY_UNREACHABLE, text, retryable=True)
    try:
        digest = str(json.loads(body)["Descriptor"]["digest"])
    except (ValueError, KeyError, TypeError) as error:
        raise PeerMisbehaved("the Docker Engine sent no descriptor of the image") from error
    return digest if is_digest(digest) else Refused(RefusalKind.OTHER, "its digest is not sha256")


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
    if problem or len(ids) != 1:
        raise InvalidRequest(problem or f"the archive has {len(ids)} images without a tag, not 1")
    name, tag = split_name_and_tag(reference)
    await client.call(
        "POST", f"/images/{quote_path_segment(ids[0])}/tag", query={"repo": name, "tag": tag}
    )
