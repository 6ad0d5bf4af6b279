"""Loads an image from a `docker save` archive instead of pulling it from a registry.

With the containerd image store, an engine identifies an image by its manifest and generates a new
one for an archive from an older engine, so the id differs. There the engine's confirmation that it
loaded the name counts, and its id is remembered alongside the expected one.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from typing import Final

from dray.errors import InvalidRequest, NotFound
from dray.images import is_meant
from dray.node.runtime.docker.client import EngineClient
from dray.node.runtime.docker.core.answers import extract_stream_error
from dray.node.runtime.docker.core.errors import to_single_line
from dray.node.runtime.docker.http import EngineStream
from dray.node.runtime.docker.pull import find_image
from dray.utils.chunks import prepend_chunk

__all__ = ["UNPACK_TIMEOUT_S", "load_image", "read_load_result"]

LOADED_IMAGE_IDS_MAX: Final = 1_000  # images that are remembered
UNPACK_TIMEOUT_S: Final = 600.0  # limit for unpacking the last layers, once the archive was sent


async def load_image(
    client: EngineClient,
    reference: str,
    image_id: str,
    chunks: AsyncIterator[bytes],
    loaded: dict[tuple[str, str], str],
) -> None:
    """Load an image, unless the engine has it; see `Runtime.load_image`.

    Args:
        client: The engine.
        reference: The image's name.
        image_id: Its id on the host that it comes from.
        chunks: The archive.
        loaded: The engine's own ids of images loaded before, by name and expected id; updated.
    """
    before = await _find_image_id(client, reference)
    if is_meant(reference, image_id, before) or (
        before and loaded.get((reference, image_id)) == before
    ):
        return
    first = await anext(chunks, b"")
    if not first:
        raise NotFound(f"there is no image {reference} on this node")
    async with client.stream(
        "POST",
        "/images/load",
        query={"quiet": "1"},
        headers={"Content-Type": "application/x-tar"},
        upload=prepend_chunk(first, chunks),
        answer_timeout_s=UNPACK_TIMEOUT_S,
    ) as stream:
        problem, names = await read_load_result(stream)
    loaded_id = await _find_image_id(client, reference)
    if is_meant(reference, image_id, loaded_id):
        return
    if loaded_id and reference in names and await _uses_manifest_ids(client, reference):
        loaded[reference, image_id] = loaded_id
        if len(loaded) > LOADED_IMAGE_IDS_MAX:
            del loaded[next(iter(loaded))]
        return
    cause = problem or f"the archive contains {loaded_id or 'no such image'}, not {image_id}"
    raise InvalidRequest(f"image {reference}: {cause}")


async def _find_image_id(client: EngineClient, reference: str) -> str:
    """Return the engine's id of an image; empty: it has none of that name."""
    image = await find_image(client, reference)
    return "" if image is None else str(image["Id"])


async def _uses_manifest_ids(client: EngineClient, reference: str) -> bool:
    """Return whether the engine identifies an image by the digest of its manifest."""
    image = await find_image(client, reference) or {}
    digests = [str(repo_digest).partition("@")[2] for repo_digest in image.get("RepoDigests") or ()]
    return image.get("Id") in digests


async def read_load_result(stream: EngineStream) -> tuple[str, frozenset[str]]:
    """Return the engine's error (empty: none) and the names that it has loaded.

    There may be an error after a good status too.
    """
    if stream.status >= 400:
        return to_single_line(await stream.read_error_message()), frozenset()
    problem, names = "", set()
    while line := await stream.read_line():
        try:
            message = json.loads(line)
        except ValueError:
            continue
        if isinstance(message, dict):
            problem = extract_stream_error(message) or problem
            names.add(str(message.get("stream") or "").strip().removeprefix("Loaded image: "))
    return to_single_line(problem), frozenset(names)
