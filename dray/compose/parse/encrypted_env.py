"""Parses env files that SOPS may have encrypted."""

from __future__ import annotations

import json
from collections.abc import Callable, MutableMapping
from typing import Any, TypeAlias

from dray.compose.parse.dotenv import EnvParseReport, parse_env
from dray.compose.parse.interpolate import VariableLookup
from dray.compose.parse.sops import SopsFormat, detect_format, is_encrypted, restore_encoding
from dray.compose.types import SecretResolver
from dray.errors import FailedPrecondition

__all__ = ["parse_env_file", "require_resolver"]

_EnvParser: TypeAlias = Callable[[bytes, MutableMapping[str, str], VariableLookup], EnvParseReport]


def parse_env_file(
    path: str,
    content: bytes,
    variables: MutableMapping[str, str],
    lookup: VariableLookup,
    resolver: SecretResolver | None,
    parse: _EnvParser = parse_env,
) -> EnvParseReport:
    """Add the variables of an env file; see `parse_env`.

    Encrypting an env file does not change its meaning. Values of encrypted YAML, JSON and INI are
    taken literally.

    Raises:
        EnvFileError: A line is malformed.
        DrayError: It cannot be decrypted, or holds something other than variables.
    """
    if not is_encrypted(content):
        return parse(content, variables, lookup)
    resolver = require_resolver(resolver, path)
    file_format = detect_format(content, path)
    if file_format in (SopsFormat.DOTENV, SopsFormat.BINARY):
        return parse(resolver.decrypt(content, path), variables, lookup)
    if restore_encoding(content).count(b"\nsops:") > 1:  # as JSON, sops would print only the first
        raise FailedPrecondition(f"{path} has several YAML documents", hint="keep only one")
    plaintext = resolver.decrypt(content, path, as_json=True)
    try:
        document = json.loads(plaintext, parse_int=str, parse_float=str)
    except (ValueError, RecursionError):
        raise FailedPrecondition(f"{path} does not hold variables") from None
    added: dict[str, str] = {}
    for section in document.values() if file_format is SopsFormat.INI else [document]:
        for name, value in section.items():
            if name in added:
                raise FailedPrecondition(f"{path} has {name!r} in two sections", hint="rename one")
            added[name] = _format_value(path, name, value)
    variables.update(added)
    return EnvParseReport()


def _format_value(path: str, name: str, value: Any) -> str:
    text = "" if value is None else json.dumps(value) if isinstance(value, bool) else value
    if not isinstance(text, str) or not name or "=" in name or "\0" in name + text:
        raise FailedPrecondition(
            f"{name[:80]!r} in {path} is not a variable",
            hint="an env file maps names to strings, numbers or booleans",
        )
    return text


def require_resolver(resolver: SecretResolver | None, path: str) -> SecretResolver:
    """Return the resolver that an encrypted file needs.

    Raises:
        FailedPrecondition: The load has none.
    """
    if resolver is None:
        raise FailedPrecondition(
            f"{path} is encrypted with SOPS, and no key is available here",
            hint="use `dray up`, or `dray sync add --age-key`",
        )
    return resolver
