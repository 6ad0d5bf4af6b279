"""Defines the references by which nodes fetch configs, secrets and registry credentials."""

from __future__ import annotations

import enum
from dataclasses import dataclass


class ContentKind(enum.Enum):
    """What a piece of content is for."""

    CONFIG = 1
    """May be kept on disk."""
    SECRET = 2
    """Kept in memory only, never logged."""
    REGISTRY_AUTH = 3
    """The JSON of one entry of Docker's `auths`; kept in memory only, never logged."""


@dataclass(frozen=True, slots=True)
class ContentRef:
    """A reference to a config, secret or credential, which a node fetches when a task needs it.

    Attributes:
        kind: What the content is for.
        key: Key under the project's `configs:` or `secrets:`, or the registry's host.
        name: Full name in the cluster; empty for credentials.
        digest: SHA-256 of the content, 32 bytes. For secrets and credentials: of a random salt and
            the content, so that it gives nothing away.
        size_bytes: Size of the content, at most 500 kB.
        template_driver: "golang" to fill in placeholders; empty: none.
    """

    kind: ContentKind
    key: str
    name: str = ""
    digest: bytes = b""
    size_bytes: int = 0
    template_driver: str = ""
