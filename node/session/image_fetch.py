"""Pre-pulls an image on the node and streams the progress, at the request of `dray up`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from typing import Final

from dray.errors import (
    DrayError,
    FailedPrecondition,
    NotFound,
    PermissionDenied,
    ResourceExhausted,
    Unavailable,
)
from dray.images import registry_of
from dray.model import ImageOptions
from dray.node.runtime.core.logins import parse_credentials
from dray.node.runtime.interface import (
    PullProgress,
    PullResult,
    RefusalKind,
    Refused,
    RegistryCredentials,
)
from dray.node.runtime.project_images import ImageStore
from dray.views import ImageFetch

__all__ = ["prefetch_image"]

PROGRESS_INTERVAL_S: Final = 1.0

_PERMANENT_ERRORS: Final[dict[RefusalKind, type[DrayError]]] = {
    RefusalKind.IMAGE_NOT_FOUND: NotFound,
    RefusalKind.IMAGE_DENIED: PermissionDenied,
}
"""Permanent errors: every node gets them until the user fixes the name or credentials."""


async def prefetch_image(
    runtime: ImageStore, image: ImageFetch
) -> AsyncGenerator[PullProgress, None]:
    """Pull an image; yield the progress about once a second.

    Nothing is yielded when the image is on the node already.

    Raises:
        NotFound: The registry has no such image. `context` names it, here and in the next.
        PermissionDenied: The registry wants other credentials.
        ResourceExhausted: The disk is full.
        DrayError: It cannot be pulled now; `context` as above, unless only this node is concerned.
    """
    credentials = _parse_credentials(image)
    newest: list[PullProgress] = []
    changed = asyncio.Event()

    def note(progress: PullProgress) -> None:
        newest[:] = [progress]
        changed.set()

    options = ImageOptions(image.reference, image.platform)
    pulling: asyncio.Task[PullResult | Refused] = asyncio.create_task(
        runtime.pull(options, credentials=credentials, progress=note), name="fetch"
    )
    pulling.add_done_callback(lambda _: changed.set())
    try:
        while not pulling.done():
            await changed.wait()
            changed.clear()
            if newest:
                yield newest.pop()
                await asyncio.wait({pulling}, timeout=PROGRESS_INTERVAL_S)
        outcome = pulling.result()
    finally:
        pulling.cancel()
        await asyncio.wait({pulling})
    if isinstance(outcome, Refused):
        raise _make_pull_error(image, outcome)


def _parse_credentials(image: ImageFetch) -> RegistryCredentials | None:
    if not image.auth:
        return None
    login = parse_credentials(image.auth, registry_of(image.reference))
    if isinstance(login, Refused):
        raise _make_pull_error(image, login)
    return login


def _make_pull_error(image: ImageFetch, refused: Refused) -> DrayError:
    kind = _PERMANENT_ERRORS.get(refused.kind, FailedPrecondition)
    kind = Unavailable if refused.retryable else kind
    kind = ResourceExhausted if refused.kind is RefusalKind.DISK_FULL else kind
    is_elsewhere = refused.kind is RefusalKind.WRONG_PLATFORM  # another node may run it
    return kind(refused.message, context={} if is_elsewhere else {"image": image.reference})
