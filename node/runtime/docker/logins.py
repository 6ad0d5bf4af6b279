"""Retries a request to a registry with the node's own Docker login."""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final, TypeAlias, TypeVar

from dray.errors import DrayError
from dray.images import registry_of
from dray.node.runtime.core.logins import parse_credentials
from dray.node.runtime.interface import RefusalKind, Refused, RegistryCredentials

__all__ = ["NodeLoginReader", "read_node_login", "retry_with_node_login"]

_T = TypeVar("_T")

NodeLoginReader: TypeAlias = Callable[[str], bytes]
"""Returns the node's entry of Docker's `auths` for a registry, or nothing; blocks."""

# Docker Hub reports a private image as missing, and limits the rate of anonymous pulls.
_AUTH_RELATED_REFUSALS: Final = (RefusalKind.IMAGE_DENIED, RefusalKind.IMAGE_NOT_FOUND)
_RATE_LIMIT_PATTERN: Final = re.compile(r"too ?many ?requests|rate limit", re.IGNORECASE)


def read_node_login(registry: str) -> bytes:
    """Return the login of the daemon's user, from `config.json` or a credential helper; blocks.

    Raises:
        FailedPrecondition: The file is malformed, or the helper fails.
    """
    from dray.access.registry_logins import read_registry_credentials

    # systemd sets no HOME for a system service.
    environment = {"HOME": os.path.expanduser("~"), **os.environ}  # noqa: TID251 - Docker's
    return read_registry_credentials((registry,), environment).get(registry, b"")


async def retry_with_node_login(
    request: Callable[[RegistryCredentials | None], Awaitable[_T | Refused]],
    reference: str,
    credentials: RegistryCredentials | None,
    own_login: NodeLoginReader | None,
) -> _T | Refused:
    """Make a request with a project's credentials and, if it is refused, with the node's."""
    result = await request(credentials)
    if not isinstance(result, Refused) or own_login is None:
        return result
    if result.kind not in _AUTH_RELATED_REFUSALS and not _RATE_LIMIT_PATTERN.search(result.message):
        return result
    registry = registry_of(reference)
    try:
        entry = await asyncio.to_thread(own_login, registry)
    except DrayError as error:
        return replace(result, message=f"{result.message}; the node's login: {error.message}")
    node_login = parse_credentials(entry, registry) if entry else None
    if not isinstance(node_login, RegistryCredentials) or node_login == credentials:
        return result
    retried = await request(node_login)
    is_denied = isinstance(retried, Refused) and retried.kind is RefusalKind.IMAGE_DENIED
    return result if is_denied else retried
