"""Looks images and their layers up in the engine, and saves and loads them as archives."""

from __future__ import annotations

import contextlib
import json
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from functools import partial
from typing import Final

from dray.clock import SystemClock
from dray.errors import DrayError, InvalidRequest, NotFound, ResourceExhausted, Unavailable
from dray.image_archive import pass_if_complete
from dray.images import DISK_FULL_KEY, compute_content_digest, is_meant, is_sent, repository_of
from dray.node.runtime.docker.client import EngineApiError, EngineClient, quote_path_segment
from dray.node.runtime.docker.core.answers import (
    EngineJson,
    extract_stream_error,
    parse_rfc3339_ns,
    uses_containerd_store,
)
from dray.node.runtime.docker.core.errors import classify_pull_error, to_single_line
from dray.node.runtime.docker.core.image_config import config_from_image
from dray.node.runtime.docker.http import EngineStream
from dray.node.runtime.docker.pull import (
    find_image,
    matches_platform,
    split_name_and_tag,
)
from dray.node.runtime.interface import LocalLayers, RefusalKind
from dray.utils.chunks import prepend_chunk
from dray.views import ImageInfo, ImageLookup

IMAGE_EXPORT_TIMEOUT_S: Final = 300.0  # the engine packs a whole image before it responds
_LOADED_ID_PREFIX: Final = "Loaded image ID: "
_UNPACK_ERROR_PREFIX: Final = "Error unpacking image "  # containerd's store keeps the image

LOADED_IMAGE_IDS_MAX: Final = 1_000  # images that are remembered
UNPACK_TIMEOUT_S: Final = 600.0  # limit for unpacking the last layers, once the archive was sent

OTHER_IMAGES_MAX: Final = 200  # the newest ones; each is inspected once


async def inspect_image(client: EngineClient, lookup: ImageLookup) -> ImageInfo:
    """Return the id and the digests of a local image; see `Runtime.inspect_image`."""
    image = await find_image(client, lookup.image_id or lookup.reference)
    if image is None or not matches_platform(image, lookup.platform):
        return ImageInfo()
    repository = repository_of(lookup.reference)
    names = (name for name in image.get("RepoDigests") or () if repository_of(name) == repository)
    digests = sorted({name.partition("@")[2] for name in names})
    config = config_from_image(image) if lookup.with_config else None
    info = ImageInfo(image_id=image["Id"], digests=tuple(digests), config=config)
    if lookup.with_identity:
        info = replace(
            info,
            content_digest=_identify_content(image),
            age_s=_measure_age_s(image.get("Created")),
            tag_age_s=_measure_age_s((image.get("Metadata") or {}).get("LastTagTime")),
        )
    if lookup.with_layers:
        return replace(info, layers=_get_layers(image), size_bytes=int(image.get("Size") or 0))
    return info


def _identify_content(image: EngineJson) -> str:
    # An engine may describe nothing of an incomplete image; all would then look alike.
    return compute_content_digest(image) if image.get("Architecture") else ""


def _measure_age_s(moment: str | None) -> float | None:
    """Return the time since one of the engine's timestamps; it writes the year 1 for none."""
    unix_ns = parse_rfc3339_ns(moment or "")
    return SystemClock().unix_s() - unix_ns / 1e9 if unix_ns and unix_ns > 0 else None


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
        yield stream.iter_body()


async def import_image(client: EngineClient, reference: str, chunks: AsyncIterator[bytes]) -> None:
    """Load an archive of `open_image_archive` and tag its image; see `Runtime.import_image`."""
    async with contextlib.aclosing(pass_if_complete(chunks)) as archive:
        await tag_image(client, await load_untagged_image(client, archive), reference)


async def load_untagged_image(client: EngineClient, chunks: AsyncIterator[bytes]) -> str:
    """Load an archive of one image without tags, and return the image's id.

    Raises:
        InvalidRequest: The engine refused the archive, or could not unpack it.
        ResourceExhausted: The disk is full.
    """
    async with _post_archive(client, chunks) as stream:
        problem, lines = await read_load_result(stream)
    ids = [
        line.removeprefix(_LOADED_ID_PREFIX) for line in lines if line.startswith(_LOADED_ID_PREFIX)
    ]
    for line in lines:
        if line.startswith(_UNPACK_ERROR_PREFIX):
            problem = to_single_line(line)
            for image_id in ids:
                await remove_if_unnamed(client, image_id)
    _check_disk_space(stream.status, problem)
    if problem or len(ids) != 1:
        raise InvalidRequest(problem or f"the archive has {len(ids)} images without a tag, not 1")
    return ids[0]


def _check_disk_space(status: int, problem: str) -> None:
    if problem and classify_pull_error(status, problem).kind is RefusalKind.DISK_FULL:
        raise ResourceExhausted(
            f"the disk is full: {problem}",
            hint="see `dray system df`",
            context={DISK_FULL_KEY: "true"},
        )


async def remove_if_unnamed(client: EngineClient, image_id: str) -> None:
    """Remove an image unless it has a name, which shows that it was there before."""
    image = await find_image(client, image_id)
    if image is not None and not image.get("RepoTags") and not image.get("RepoDigests"):
        with contextlib.suppress(EngineApiError):  # a container uses it, or it is gone
            await client.call("DELETE", f"/images/{quote_path_segment(image_id)}")


async def tag_image(client: EngineClient, image_id: str, reference: str) -> None:
    """Give a local image a name."""
    name, tag = split_name_and_tag(reference)
    await client.call(
        "POST", f"/images/{quote_path_segment(image_id)}/tag", query={"repo": name, "tag": tag}
    )


# ---- load ----------------------------------------------------------------------------------------
# Loads an image from a `docker save` archive instead of pulling it from a registry. With the
# containerd image store, an engine identifies an image by its manifest and generates a new one for
# an archive from an older engine, so the id differs. There the engine's confirmation that it loaded
# the name counts, and its id is remembered alongside the expected one.


async def load_image(
    client: EngineClient,
    reference: str,
    image_id: str,
    chunks: AsyncIterator[bytes],
    loaded: dict[tuple[str, str], str],
) -> None:
    """Load an image, unless the engine has it; see `Runtime.load_image`.

    Args:
        image_id: Its id on the host that it comes from.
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
    async with (
        contextlib.aclosing(pass_if_complete(prepend_chunk(first, chunks))) as archive,
        _post_archive(client, archive) as stream,
    ):
        problem, names = await read_load_result(stream)
    loaded_id = await _find_image_id(client, reference)
    if failure := next((line for line in names if line.startswith(_UNPACK_ERROR_PREFIX)), ""):
        if loaded_id != before:  # with its name, the next upload would be skipped
            with contextlib.suppress(EngineApiError):  # the failed load is the error to report
                await client.call("DELETE", f"/images/{quote_path_segment(reference)}")
        _check_disk_space(stream.status, to_single_line(failure))
        raise InvalidRequest(f"image {reference}: {to_single_line(failure)}")
    if is_meant(reference, image_id, loaded_id):
        return
    if loaded_id and reference in names and await _uses_manifest_ids(client, reference):
        loaded[reference, image_id] = loaded_id
        if len(loaded) > LOADED_IMAGE_IDS_MAX:
            del loaded[next(iter(loaded))]
        return
    _check_disk_space(stream.status, problem)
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
        except ValueError:  # only JSON lines carry a result
            continue
        if isinstance(message, dict):
            problem = extract_stream_error(message) or problem
            names.add(str(message.get("stream") or "").strip().removeprefix("Loaded image: "))
    return to_single_line(problem), frozenset(names)


def _post_archive(
    client: EngineClient, chunks: AsyncIterator[bytes]
) -> AbstractAsyncContextManager[EngineStream]:
    return client.stream(
        "POST",
        "/images/load",
        query={"quiet": "1"},
        headers={"Content-Type": "application/x-tar"},
        upload=chunks,
        answer_timeout_s=UNPACK_TIMEOUT_S,
    )


# ---- layers --------------------------------------------------------------------------------------
# Lists the layers of local images, and loads archives that omit some of them. The classic image
# store does not open the file of a layer that it has. containerd's store refuses an archive in
# Docker's format that lacks one. It accepts one in OCI format, but the image may then lack content
# and cannot be passed on. So there the omitted layers are read from a local image.


class LayerIndex:
    """The layers of an engine's images."""

    def __init__(self, client: EngineClient) -> None:
        self._client = client
        self._images_by_id: dict[str, LocalLayers] = {}

    async def list_layers(
        self, references: Sequence[str], *, with_others: bool
    ) -> tuple[LocalLayers, ...]:
        """Return the layers of local images; see `Runtime.list_image_layers`."""
        images = [
            LocalLayers(image["Id"], _get_layers(image), reference, _identify_content(image))
            for reference in references
            if (image := await self._inspect(reference))
        ]
        if with_others:
            listed = await self._client.call("GET", "/images/json")
            listed.sort(key=lambda image: image.get("Created", 0), reverse=True)
            tags = {entry["Id"]: entry.get("RepoTags") or () for entry in listed[:OTHER_IMAGES_MAX]}
            for image_id in self._images_by_id.keys() - tags.keys():
                del self._images_by_id[image_id]
            for image_id, names in tags.items():
                other = await self._describe(image_id)
                images.append(replace(other, reference=next(filter(is_sent, names), "")))
        return tuple(images)

    async def _describe(self, image_id: str) -> LocalLayers:
        """Remember each image at once, so that a listing that has timed out shortens the next."""
        known = self._images_by_id.get(image_id)
        if known is None or not known.layers:
            image = await self._inspect(image_id)
            known = LocalLayers(image_id, _get_layers(image), "", _identify_content(image))
            self._images_by_id[image_id] = known
        return known

    async def _inspect(self, reference: str) -> EngineJson:
        """Return an image's description; nothing if it is missing or damaged."""
        with contextlib.suppress(EngineApiError):  # a damaged image counts as missing
            path = f"/images/{quote_path_segment(reference)}/json"
            image: EngineJson = await self._client.call("GET", path, blames_request=True)
            return image
        return {}


async def assemble_image(
    client: EngineClient, reference: str, chunks: AsyncIterator[bytes], bases: Sequence[LocalLayers]
) -> None:
    """Verify, load and tag an image; see `Runtime.assemble_image`."""
    from dray.node.runtime.image_assembly import ImageAssembler

    needs_all_files = uses_containerd_store(await client.call("GET", "/info"))
    save_image = partial(open_image_archive, client) if needs_all_files else None
    assembler = ImageAssembler(bases, save_image)
    failures: list[DrayError] = []

    async def upload() -> AsyncGenerator[bytes]:
        # The request ends normally after a failure, so that the engine finishes its clean-up.
        try:
            async with contextlib.aclosing(assembler.assemble(chunks)) as archive:
                async for chunk in archive:
                    yield chunk
        except DrayError as error:
            failures.append(error)

    try:
        async with contextlib.aclosing(upload()) as archive:
            image_id = await load_untagged_image(client, archive)
    except DrayError:
        if failures:
            raise failures[0] from None
        raise
    # The engine's JSON parser may read other layers from a crafted config than were verified.
    image = await find_image(client, image_id)
    if image is None or _get_layers(image) != assembler.layers:
        await remove_if_unnamed(client, image_id)
        raise InvalidRequest("the loaded image has other layers than its archive")
    await tag_image(client, image_id, reference)


def _get_layers(image: EngineJson) -> tuple[str, ...]:
    return tuple((image.get("RootFS") or {}).get("Layers") or ())
