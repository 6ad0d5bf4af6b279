"""Parses registry credentials from an entry of the `auths` map in Docker's config.json."""

from __future__ import annotations

import base64
import binascii
import json

from dray.node.runtime.interface import RefusalKind, Refused, RegistryCredentials

__all__ = ["parse_credentials"]


def parse_credentials(content: bytes, registry: str) -> RegistryCredentials | Refused:
    """Return the credentials in an entry of Docker's `auths`: a password, or tokens."""
    try:
        entry = json.loads(content)
        tokens = [str(entry.get(key) or "") for key in ("identitytoken", "registrytoken")]
        if entry.get("auth"):
            text = base64.b64decode(entry["auth"], validate=True).decode()
            username, _, password = text.partition(":")
            return RegistryCredentials(username, password, *tokens)
        if any(tokens):
            return RegistryCredentials("", "", *tokens)
        return RegistryCredentials(str(entry["username"]), str(entry["password"]))
    except (ValueError, KeyError, AttributeError, binascii.Error):
        return Refused(
            RefusalKind.IMAGE_DENIED,
            f"the credentials for {registry} are not a valid entry of Docker's `auths`",
        )
