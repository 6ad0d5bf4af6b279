"""Images pulled ahead on request, and which failures are final."""

from __future__ import annotations

import asyncio
import json
from unittest.mock import AsyncMock

import pytest

from dray.errors import (
    DrayError,
    FailedPrecondition,
    NotFound,
    PermissionDenied,
    ResourceExhausted,
    Unavailable,
)
from dray.node.agent.tasks.images import PlatformChecker
from dray.node.features.images.feature import inspect_images, prefetch_image
from dray.node.runtime.interface import (
    PullProgress,
    PullResult,
    RefusalKind,
    Refused,
    RegistryCredentials,
)
from dray.views import ImageFetch, ImageInfo, ImageLookup, ImageQuery
from tests.support.fakes.engine import Call, FakeEngine
from tests.support.fakes.runtime import FakeRuntime

NEW = ImageFetch("web:2")


def an_engine() -> FakeEngine:
    """Return one that has web:1, and whose registry has web:2."""
    engine = FakeEngine(lambda: 0.0, images=["web:1"])
    engine.registry["web:2"] = engine.platform
    return engine


@pytest.mark.parametrize("moves_tag", [False, True])
async def test_a_tag_moves_on_request_and_its_old_image_keeps_a_name(moves_tag: bool) -> None:
    """Also if the node has the new image already."""
    old, new = (f"sha256:{digit * 64}" for digit in "12")
    store = AsyncMock()
    store.pull.return_value = PullResult("new id", was_downloaded=False)
    store.inspect_image.return_value = ImageInfo(image_id="old id", digests=(old,))
    image = ImageFetch(f"web:1@{new}", moves_tag=moves_tag)
    assert [progress async for progress in prefetch_image(store, image)] == []
    names = [("old id", f"web:dray-copy-{'1' * 16}"), ("new id", "web:1")]
    assert [call.args for call in store.tag_image.await_args_list] == (names if moves_tag else [])


async def test_only_missing_images_are_pulled() -> None:
    """Who asks is told of progress exactly when there is some."""
    engine = an_engine()
    runtime = FakeRuntime(engine)
    assert [each async for each in prefetch_image(runtime, ImageFetch("web:1"))] == []
    assert len([each async for each in prefetch_image(runtime, NEW)]) == 1
    assert "web:2" in engine.images
    assert [each async for each in prefetch_image(runtime, NEW)] == []


@pytest.mark.parametrize(
    ("refused", "error", "is_named"),
    [
        (Refused(RefusalKind.IMAGE_NOT_FOUND, "manifest unknown"), NotFound, True),
        (Refused(RefusalKind.IMAGE_DENIED, "denied"), PermissionDenied, True),
        (Refused(RefusalKind.REGISTRY_UNREACHABLE, "no such host", True), Unavailable, True),
        (Refused(RefusalKind.IMAGE_NOT_FOUND, "removed meanwhile", True), Unavailable, True),
        (Refused(RefusalKind.DISK_FULL, "no space left", True), ResourceExhausted, True),
        (Refused(RefusalKind.WRONG_PLATFORM, "no matching manifest"), FailedPrecondition, False),
    ],
)
async def test_pull_refusals_map_to_errors_that_name_the_image_unless_node_specific(
    refused: Refused, error: type[DrayError], *, is_named: bool
) -> None:
    """But for what is only not for this node."""
    engine = an_engine()
    engine.refuse(Call.PULL, refused)
    with pytest.raises(error, match=refused.message) as caught:
        _ = [each async for each in prefetch_image(FakeRuntime(engine), NEW)]
    assert ("image" in caught.value.context) is is_named


class Slow(FakeRuntime):
    """Its pulls begin, and last forever."""

    def __init__(self, engine: FakeEngine) -> None:
        """Note what happens."""
        super().__init__(engine)
        self.notes: list[object] = []

    async def pull(self, *_: object, **options: object) -> PullResult | Refused:
        """Say that there is something to fetch, and wait."""
        self.notes.append(options["credentials"])
        options["progress"](PullProgress(0, 0, 0, 0, has_sizes=False))  # type: ignore[operator]
        try:
            await asyncio.Event().wait()
        finally:
            self.notes.append("given up")
        raise AssertionError


async def test_prefetch_passes_credentials_and_cancels_the_pull_when_closed() -> None:
    """Credentials are those of Docker's file; malformed ones are refused unsaid."""
    runtime = Slow(an_engine())
    auth = json.dumps({"username": "me", "password": "x"}).encode()
    progress = prefetch_image(runtime, ImageFetch("web:2", auth=auth))
    await anext(progress)
    assert runtime.notes == [RegistryCredentials("me", "x")]
    await progress.aclose()
    assert runtime.notes[1:] == ["given up"]
    with pytest.raises(PermissionDenied) as caught:
        await anext(prefetch_image(runtime, ImageFetch("web:2", auth=b"secret")))
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize(
    ("actual", "requested", "emulated", "is_refused"),
    [
        ("linux/amd64", "", (), False),
        ("linux/386", "", (), False),
        ("linux/arm64", "", (), True),
        ("linux/arm64", "", ("arm64",), False),
        ("linux/arm64", "linux/arm64", (), False),
    ],
)
async def test_a_lookup_reports_a_platform_that_cannot_run(actual, requested, emulated, is_refused):
    """An emulator, or `platform:` in the file, allows a foreign one."""
    engine = an_engine()
    engine.images["web:1"] = actual
    runtime = FakeRuntime(engine)
    query = ImageQuery((ImageLookup("web:1", platform=requested, with_platform_check=True),))
    platforms = PlatformChecker(runtime, lambda: frozenset(emulated))
    [info] = [info async for info in inspect_images(runtime, query, platforms)]
    assert info.image_id
    assert (actual in info.problem) is is_refused
