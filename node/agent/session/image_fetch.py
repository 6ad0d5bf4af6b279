"""Pulls an image to the node before a task needs it, as `dray up` requests it by a relay."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from typing import Final

from dray.errors import DrayError, FailedPrecondition, NotFound, PermissionDenied, Unavailable
from dray.images import registry_of
from dray.model import ImageOptions
from dray.node.runtime.core.logins import credentials_in
from dray.node.runtime.interface import (
    Pulled,
    PullProgress,
    Refusal,
    Refused,
    RegistryCredentials,
    Runtime,
)
from dray.views import ImageFetch

__all__ = ["fetched"]

TOLD_EVERY_S: Final = 1.0

_FOR_GOOD: Final[dict[Refusal, type[DrayError]]] = {
    Refusal.IMAGE_NOT_FOUND: NotFound,
    Refusal.IMAGE_DENIED: PermissionDenied,
}
"""Errors of every node, until the user corrects the name or the credentials."""


async def fetched(runtime: Runtime, image: ImageFetch) -> AsyncGenerator[PullProgress, None]:
    """Pull an image; yield the progress about once a second.

    Nothing is yielded when the image is on the node already.

    Raises:
        NotFound: The registry has no such image. `context` names it, here and in the next.
        PermissionDenied: The registry wants other credentials.
        DrayError: It cannot be pulled now; `context` as above, unless only this node is concerned.
    """
    credentials = _credentials(image)
    newest: list[PullProgress] = []
    news = asyncio.Event()

    def note(progress: PullProgress) -> None:
        newest[:] = [progress]
        news.set()

    options = ImageOptions(image.reference, image.platform)
    pulling: asyncio.Task[Pulled | Refused] = asyncio.create_task(
        runtime.pull(options, credentials=credentials, progress=note), name="fetch"
    )
    pulling.add_done_callback(lambda _: news.set())
    try:
        while not pulling.done():
            await news.wait()
            news.clear()
            if newest:
                yield newest.pop()
                await asyncio.wait({pulling}, timeout=TOLD_EVERY_S)
        outcome = pulling.result()
    finally:
        pulling.cancel()
        await asyncio.wait({pulling})
    if isinstance(outcome, Refused):
        raise _error(image, outcome)


def _credentials(image: ImageFetch) -> RegistryCredentials | None:
    if not image.auth:
        return None
    found = credentials_in(image.auth, registry_of(image.reference))
    if isinstance(found, Refused):
        raise _error(image, found)
    return found


def _error(image: ImageFetch, refused: Refused) -> DrayError:
    kind = _FOR_GOOD.get(refused.refusal, FailedPrecondition)
    kind = Unavailable if refused.retryable else kind
    is_elsewhere = refused.refusal is Refusal.WRONG_PLATFORM  # another node may run it
    return kind(refused.message, context={} if is_elsewhere else {"image": image.reference})
