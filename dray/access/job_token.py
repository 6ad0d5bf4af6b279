"""Obtains the OIDC token of the CI job that this process runs in."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Mapping
from typing import Final
from urllib.parse import urlencode

from dray.clock import SystemClock
from dray.errors import FailedPrecondition
from dray.retry import Backoff, retry
from dray.utils.json_download import download_json

__all__ = ["obtain_job_token"]

_REQUEST_TIMEOUT_S: Final = 10.0
_RETRY_DURATION_S: Final = 20.0
_RETRY_BACKOFF: Final = Backoff(first_s=0.2, max_s=5.0)


async def obtain_job_token(environment: Mapping[str, str], audience: str) -> str:
    """Return `DRAY_OIDC_TOKEN`, or else request a new token from the GitHub Actions runner.

    Raises:
        FailedPrecondition: The job has no token.
        Unavailable: GitHub does not respond with one.
    """
    if given := environment.get("DRAY_OIDC_TOKEN", "").strip():
        return given
    url = environment.get("ACTIONS_ID_TOKEN_REQUEST_URL", "")
    bearer = environment.get("ACTIONS_ID_TOKEN_REQUEST_TOKEN", "").strip()
    if not url or not bearer:
        raise FailedPrecondition(
            "this deploy key needs the OIDC token of a CI job, and there is none",
            hint="on GitHub, give the job `permissions: {id-token: write}`; on GitLab, "
            f"`id_tokens: {{DRAY_OIDC_TOKEN: {{aud: '{audience}'}}}}`",
        )
    url += ("&" if "?" in url else "?") + urlencode({"audience": audience})
    headers = {"Authorization": f"Bearer {bearer}"}

    async def request(_left_s: float) -> str:
        response = await asyncio.to_thread(
            download_json, url, timeout_s=_REQUEST_TIMEOUT_S, headers=headers
        )
        if not isinstance(token := response.get("value"), str):
            raise FailedPrecondition("GitHub's response contains no OIDC token")
        return token

    return await retry(
        request,
        clock=SystemClock(),
        rng=random.SystemRandom(),
        duration_s=_RETRY_DURATION_S,
        backoff=_RETRY_BACKOFF,
    )
