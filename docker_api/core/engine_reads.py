"""The allow-list of requests that a read-only caller may send to the engine.

Not every GET is harmless: some return files of containers and images, which hold secrets.
"""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import parse_qsl, unquote

READABLE_PATHS: Final = (
    "/_ping",
    "/version",
    "/info",
    "/events",
    "/system/df",
    "/containers/json",
    "/containers/{image}/json",  # `docker inspect IMAGE` looks for a container first
    "/containers/{}/logs",
    "/containers/{}/stats",
    "/containers/{}/top",
    "/containers/{}/changes",
    "/images/json",
    "/images/{image}/json",
    "/images/{image}/history",
    "/distribution/{image}/json",
    "/networks",
    "/networks/{}",
    "/volumes",
    "/volumes/{}",
    "/plugins",
    "/plugins/{image}/json",
)
"""Paths that return only metadata or logs. An image's name can contain slashes."""

_NAME: Final = r"\w[\w.:@-]*+"  # neither "." nor "..", which the engine would resolve
_PATH_PATTERN: Final = re.compile(
    r"(?:/v[0-9.]++)?(?:{})/?".format(
        "|".join(path.format(_NAME, image=f"{_NAME}(?:/{_NAME})*") for path in READABLE_PATHS)
    ),
    re.ASCII,
)
_PATH_CHARS_MAX: Final = 1_024
# `top` runs the host's `ps`, whose other options can print the environment of a process.
_ALLOWED_PS_ARGUMENTS: Final = frozenset({"-ef", "aux", "waux", "auxww"})


def is_engine_read(method: str, uri: str) -> bool:
    """Return whether a request is on the allow-list; the path is decoded as the engine does it."""
    path, _, query = uri.partition("?")
    if method != "GET" or len(path) > _PATH_CHARS_MAX:
        return False
    parameters = parse_qsl(query.replace(";", "&"))  # older engines split at both
    return _PATH_PATTERN.fullmatch(unquote(path)) is not None and all(
        value in _ALLOWED_PS_ARGUMENTS for name, value in parameters if name == "ps_args"
    )
