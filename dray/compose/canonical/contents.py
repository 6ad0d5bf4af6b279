"""Gets the contents of configs and secrets: inline, or from a variable, a file or a command."""

from __future__ import annotations

import hmac
import re
from collections.abc import Collection, Mapping
from typing import Any, Final

from dray.compose.parse.dotenv import ENV_FILE_BYTES_MAX, require_resolver
from dray.compose.parse.sops import is_encrypted
from dray.compose.parse.tree import MarkedDict, mark_at
from dray.compose.session import LoadSession
from dray.compose.types import CONFIG_OR_SECRET_BYTES_MAX, KeyPath, SecretScope
from dray.errors import DrayError, FailedPrecondition, InvalidRequest

_KEEP_ENCRYPTED_HINT: Final = "if the container decrypts it, add `x-dray: {decrypt: false}`"
_SINGLE_LINE_PATTERN: Final = re.compile(rb"([^\r\n]*+)\r?\n")


def get_option(entry: Mapping[str, Any], name: str) -> Any:
    """Return a key of an entry's `x-dray`, which is not validated yet; None if it is absent."""
    options = entry.get("x-dray")
    return options.get(name) if isinstance(options, dict) else None


def find_mounted_entries(config: MarkedDict) -> set[KeyPath]:
    """Return the paths of the configs and secrets that services or their builds mount."""
    return {
        (section, mount.get("source", ""))
        for service in config["services"].values()
        for user in (service, service.get("build"))
        if isinstance(user, dict)
        for section in ("configs", "secrets")
        for mount in user.get(section) or ()
        if isinstance(mount, dict)
    }


def read_configs_and_secrets(
    session: LoadSession, config: MarkedDict, directory: str, inactive: Collection[KeyPath]
) -> dict[KeyPath, bytes]:
    """Return the contents of configs and secrets, skipping missing or oversized files.

    Args:
        config: The canonical config.
        directory: Where commands run.
        inactive: Entries that only services of inactive profiles mount. They need no key and no
            command, so they are skipped if they would.
    """
    contents: dict[KeyPath, bytes] = {}
    for section in ("configs", "secrets"):
        for name, entry in (config.get(section) or {}).items():
            path: KeyPath = (section, name)
            if section == "secrets" and _needs_stand_in(session, path, entry):
                contents[path] = _replace_with_stand_in(session, name, entry)
                continue
            content = _read_content(session, path, entry)
            if _needs_resolver(section, entry, content):
                if path in inactive:
                    session.skipped_contents.add(path)
                    continue
                try:
                    content = _resolve_content(session, section, entry, content, directory)
                except DrayError as error:
                    session.problems.add(mark_at(config, path), path, error.message, error.hint)
                    content = b""
                session.resolved_secrets.add(name)
            if content is not None:
                contents[path] = content
    return contents


def _needs_stand_in(session: LoadSession, path: KeyPath, entry: MarkedDict) -> bool:
    """Return whether a preview's secret would be production's, or would have no value."""
    is_from_variable = "environment" in entry and session.contents_from_variables.get(path)
    return bool(session.request.preview_seed) and not (is_from_variable or entry.get("content"))


def _replace_with_stand_in(session: LoadSession, name: str, entry: MarkedDict) -> bytes:
    """Detach a secret from its source, and return a value that stays for the preview's life."""
    value = hmac.digest(session.request.preview_seed, name.encode(), "sha256")[:16].hex().encode()
    if path := entry.get("file"):
        value = session.stand_ins.setdefault(path, value) or value
    for key in ("file", "external", "driver", "driver_opts", "x-dray"):
        entry.pop(key, None)
    session.resolved_secrets.add(name)
    return value


def _read_content(session: LoadSession, path: KeyPath, entry: MarkedDict) -> bytes | None:
    if entry.get("content"):
        return str(entry["content"]).encode()
    if path in session.contents_from_variables and "environment" in entry:
        return session.contents_from_variables[path]
    if not entry.get("file"):
        return None
    # A file that is encrypted is larger than its content.
    size_hint = f"the limit of a config or secret is {CONFIG_OR_SECRET_BYTES_MAX:,} bytes"
    return session.read_optional(entry["file"], ENV_FILE_BYTES_MAX, path, size_hint)


def _needs_resolver(section: str, entry: MarkedDict, content: bytes | None) -> bool:
    if section == "secrets" and get_option(entry, "command") is not None:
        return True
    is_kept = get_option(entry, "decrypt") in (False, "false")
    is_read = not (entry.get("content") or entry.get("external"))
    return is_read and not is_kept and is_encrypted(content or b"")


def _resolve_content(
    session: LoadSession, section: str, entry: MarkedDict, content: bytes | None, directory: str
) -> bytes:
    origin = entry.get("file") or f"the variable {entry.get('environment')}"
    if section == "configs":
        raise InvalidRequest(
            f"{origin} is encrypted with SOPS, but configs are stored and shown in plain text",
            hint=f"make it a secret; {_KEEP_ENCRYPTED_HINT}",
        )
    command = get_option(entry, "command")
    if command is not None:
        _check_command(command, entry)
    # After a problem nothing is deployed, so nobody should wait for a vault or be asked for a key.
    if session.request.secret_scope is not SecretScope.ALL or session.problems:
        return b""
    if command is not None:
        return _run_command(session, command, directory)
    try:
        return require_resolver(session.resolver, origin).decrypt(content or b"", origin)
    except DrayError as error:
        error.hint = "; ".join(filter(None, (error.hint, _KEEP_ENCRYPTED_HINT)))
        raise


def _check_command(command: object, entry: MarkedDict) -> None:
    if entry.get("external"):
        raise InvalidRequest("an external secret cannot have x-dray.command", hint="remove one")
    is_list = isinstance(command, list) and all(isinstance(word, str) for word in command)
    if not command or not is_list:
        raise InvalidRequest(
            "x-dray.command must be a list of strings", hint="write it as [PROGRAM, ARGUMENT, …]"
        )


def _run_command(session: LoadSession, argv: list[str], directory: str) -> bytes:
    if session.resolver is None or not session.resolver.allows_commands:
        raise FailedPrecondition(
            "x-dray.command runs only on a client, never in the cluster",
            hint="deploy with `dray up`, or take the secret from a file",
        )
    output = strip_line_break(
        session.resolver.run_command(argv, directory, CONFIG_OR_SECRET_BYTES_MAX)
    )
    if not output:
        raise FailedPrecondition(f"{argv[0]} printed nothing", hint="it must print the secret")
    return output


def strip_line_break(output: bytes) -> bytes:
    """Drop the line break after a password. A PEM file or a binary key needs its own."""
    line = _SINGLE_LINE_PATTERN.fullmatch(output)
    return line[1] if line and line[1].decode(errors="surrogateescape").isprintable() else output
