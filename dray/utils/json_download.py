"""Downloads a small JSON object, with limits on time and size and without following redirects."""

from __future__ import annotations

import json
from collections.abc import Mapping
from http.client import OK, HTTPException  # noqa: TID251 - urllib's errors
from typing import Any, Final
from urllib import request  # noqa: TID251 - it supports the environment's proxy

from dray import __version__
from dray.clock import SystemClock
from dray.errors import Unavailable
from dray.utils.outgoing_tls import create_client_context

_BODY_BYTES_MAX: Final = 262_144


def download_json(
    url: str,
    *,
    timeout_s: float,
    headers: Mapping[str, str] | None = None,
    ca: bytes = b"",
    form: bytes | None = None,
) -> dict[str, Any]:
    """Return the JSON object at a URL, through the environment's proxy if it has one. Blocks.

    Args:
        timeout_s: The timeout of each socket operation, and the deadline for the body.
        ca: The only CAs to trust, PEM. Empty: those of the system.
        form: A URL-encoded form to POST; None: the request is a GET.

    Raises:
        Unavailable: The download failed, or is not a JSON object.
    """
    try:
        document = json.loads(_download(url, timeout_s, headers or {}, ca, form))
    except json.JSONDecodeError, UnicodeDecodeError, RecursionError:
        document = None
    except (OSError, ValueError, HTTPException) as error:
        reason = getattr(error, "reason", None) or error
        raise Unavailable(f"cannot read {url.partition('?')[0]}: {reason}") from error
    if not isinstance(document, dict):
        raise Unavailable(f"{url.partition('?')[0]} did not return a JSON object")
    return document


def fetch_redirect(url: str, *, timeout_s: float, ca: bytes = b"") -> str:
    """Return where a URL redirects to, without going there; empty: nowhere. Blocks.

    Raises:
        Unavailable: The request failed.
    """
    try:
        with _build_opener({}, ca).open(url, timeout=timeout_s) as response:
            return str(response.headers.get("Location", ""))
    except (OSError, ValueError, HTTPException) as error:
        raise Unavailable(f"cannot read {url.partition('?')[0]}: {error}") from error


def _build_opener(headers: Mapping[str, str], ca: bytes) -> request.OpenerDirector:
    tls = create_client_context(ca.decode("ascii", "ignore"))
    opener = request.OpenerDirector()  # `build_opener` would add redirects and `file:`
    opener.addheaders = [("User-Agent", f"dray/{__version__}"), *headers.items()]
    for handler in (
        request.ProxyHandler(),
        request.HTTPHandler(),
        request.HTTPSHandler(context=tls),
        request.UnknownHandler(),
    ):
        opener.add_handler(handler)
    return opener


def _download(
    url: str, timeout_s: float, headers: Mapping[str, str], ca: bytes, form: bytes | None
) -> bytes:
    clock = SystemClock()
    deadline_s = clock.monotonic_s() + timeout_s
    opener = _build_opener(headers, ca)
    with opener.open(url, form, timeout=timeout_s) as response:
        if response.status != OK:
            raise ValueError(f"HTTP status {response.status}")
        body = bytearray()
        while chunk := response.read1(_BODY_BYTES_MAX):
            body += chunk
            if len(body) > _BODY_BYTES_MAX:
                raise ValueError(f"it is larger than {_BODY_BYTES_MAX} bytes")
            if clock.monotonic_s() > deadline_s:
                raise TimeoutError("timed out")
        return bytes(body)
