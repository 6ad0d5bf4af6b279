"""Stores a user's contexts (cluster addresses and credentials) and which one is current.

    ~/.config/dray/context                  name of the current context
    ~/.config/dray/contexts/NAME/           context.toml, cert.pem, key.pem, ca.pem
    /var/lib/dray-login/                    the same for `@node`, which only the node daemon writes

Every command reads the current context at startup, so this module avoids importing `cryptography`:
the certificate's expiry time is stored in `context.toml`.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from dray.addresses import ADDRESSES_MAX, parse_host_ports
from dray.contexts.saved_context import NODE_CONTEXT, NODE_LOGIN_DIRECTORY, SavedContext
from dray.errors import DrayError, FailedPrecondition, UsageError
from dray.utils.atomic_files import write_file

_FILE_BYTES_MAX: Final = 65_536
_CONTEXT_NAME_PATTERN: Final = re.compile(r"[A-Za-z0-9:][A-Za-z0-9._:@-]{0,127}", re.ASCII)
_CONTEXT_FILE: Final = "context.toml"
_PREVIOUS_CERT_FILE: Final = "previous.pem"  # the certificate before the last renewal


def config_directory(environment: Mapping[str, str]) -> Path:
    """Return the user's dray configuration directory."""
    home = environment.get("XDG_CONFIG_HOME") or str(Path(environment.get("HOME", "/"), ".config"))
    return Path(home) / "dray"


class ContextStore:
    """The contexts that one user has saved on this host."""

    def __init__(self, directory: Path) -> None:
        """Store contexts in a directory, normally `config_directory`."""
        self._directory = directory
        self._current_file = directory / "context"
        self._contexts_directory = directory / "contexts"

    def current_name(self) -> str:
        """Return the name of the context in use; empty: none is."""
        try:
            with self._current_file.open("rb") as file:
                return file.read(_FILE_BYTES_MAX).decode("utf-8", "replace").strip()
        except OSError:  # no context is saved, or this user cannot read it
            return ""

    def list_names(self) -> list[str]:
        """Return the names of all contexts."""
        try:
            entries = os.listdir(self._contexts_directory)
        except OSError:  # no context is saved, or this user cannot read it
            return []
        return sorted(name for name in entries if _CONTEXT_NAME_PATTERN.fullmatch(name))

    def read(self, name: str) -> SavedContext:
        """Return a context.

        Raises:
            UsageError: There is none of this name, or its file is damaged.
        """
        if name == NODE_CONTEXT:
            return read_node_context()
        path = self._contexts_directory / name / _CONTEXT_FILE
        try:
            if not _CONTEXT_NAME_PATTERN.fullmatch(name):
                raise FileNotFoundError
            with path.open("rb") as file:
                content = file.read(_FILE_BYTES_MAX)
        except FileNotFoundError, NotADirectoryError:
            raise UsageError(
                f"there is no context {name!r}",
                hint="`dray context ls` lists them, `dray context use NAME` chooses one",
            ) from None
        except OSError as error:
            raise UsageError(f"cannot read {path}: {error.strerror}") from error
        return _parse_context(name, path, content)

    def check_writable(self) -> None:
        """Check that a context could be saved, without writing anything.

        Raises:
            FailedPrecondition: The message names the directory.
        """
        ancestor = self._contexts_directory
        while not ancestor.exists() and ancestor != ancestor.parent:
            ancestor = ancestor.parent
        if not ancestor.is_dir() or not os.access(ancestor, os.W_OK | os.X_OK):
            raise FailedPrecondition(
                f"cannot write into {ancestor}", hint="set XDG_CONFIG_HOME to another directory"
            )

    def save(
        self, saved: SavedContext, *, certificate: bytes, private_key: bytes, authorities: bytes
    ) -> SavedContext:
        """Save a context, replacing any of the same name, and return it with its directory set.

        Raises:
            UsageError: Its name cannot be one.
        """
        validate_context_name(saved.name)
        import shutil
        import tempfile

        self._contexts_directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        target = self._contexts_directory / saved.name
        # Names that start with a dot are not contexts, so leftovers of a crash are never read.
        with tempfile.TemporaryDirectory(dir=self._contexts_directory, prefix=".") as staging:
            new_directory = Path(staging, "new")
            new_directory.mkdir(mode=0o700)
            write_file(new_directory / "cert.pem", certificate)
            write_file(new_directory / "key.pem", private_key)
            write_file(new_directory / "ca.pem", authorities)
            write_file(new_directory / _CONTEXT_FILE, serialize_context(saved))
            with contextlib.suppress(FileNotFoundError):
                target.rename(Path(staging, "old"))
            new_directory.rename(target)
            shutil.rmtree(Path(staging, "old"), ignore_errors=True)
        return self.read(saved.name)

    def save_renewed_certificate(
        self, saved: SavedContext, *, certificate: bytes, authorities: bytes
    ) -> None:
        """Write a new certificate for the same key, so that any mix of old and new files works."""
        with contextlib.suppress(OSError):  # a lost certificate needs no backup
            if (old := saved.cert_path.read_bytes()) != certificate:
                write_file(saved.directory / _PREVIOUS_CERT_FILE, old)
        write_file(saved.ca_path, authorities)
        write_file(saved.cert_path, certificate)
        write_file(saved.directory / _CONTEXT_FILE, serialize_context(saved))

    def add_scheduler_addresses(self, name: str, addresses: Sequence[str]) -> None:
        """Add running schedulers to a context, so that it works when its first one is lost.

        Those that it has stay while there is space: they may only be restarting. Errors are
        ignored, since the context works as it is.
        """
        from dataclasses import replace

        if name == NODE_CONTEXT:
            return
        with contextlib.suppress(OSError, DrayError, UsageError):
            saved = self.read(name)  # again: a renewal may have changed it
            running = parse_host_ports(",".join(addresses))
            hosts = tuple(dict.fromkeys((saved.hosts[0], *running, *saved.hosts)))[:ADDRESSES_MAX]
            if set(hosts) != set(saved.hosts):
                write_file(
                    saved.directory / _CONTEXT_FILE, serialize_context(replace(saved, hosts=hosts))
                )

    def restore_previous_certificate(self, saved: SavedContext, now_unix_s: float) -> SavedContext:
        """Swap in the previous certificate if only that one is valid now; return the context."""
        from dataclasses import replace

        from dray.access.certificate_info import should_use_previous_certificate, valid_until_unix_s

        with contextlib.suppress(OSError, DrayError):  # the connection reports what is wrong
            previous, authorities = (
                (saved.directory / _PREVIOUS_CERT_FILE).read_bytes(),
                saved.ca_path.read_bytes(),
            )
            if should_use_previous_certificate(
                previous, saved.cert_path.read_bytes(), authorities, now_unix_s
            ):
                restored = replace(saved, cert_expires_unix_s=valid_until_unix_s(previous))
                self.save_renewed_certificate(
                    restored, certificate=previous, authorities=authorities
                )
                return restored
        return saved

    def set_current(self, name: str) -> None:
        """Make a context the default for commands that name no cluster."""
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_file(self._current_file, f"{name}\n".encode())

    def remove(self, name: str) -> None:
        """Delete a context with its key; if it was in use, none is from now on.

        Raises:
            UsageError: There is none.
        """
        if name == NODE_CONTEXT:
            raise UsageError("this node keeps that context", hint="an admin runs `dray user rm`")
        if name not in self.list_names():
            self.read(name)  # raises the error
        import shutil

        if self.current_name() == name:
            self._current_file.unlink()
        shutil.rmtree(self._contexts_directory / name)


def has_node_context() -> bool:
    """Return whether this host has a login that this user may use."""
    return os.access(NODE_LOGIN_DIRECTORY / _CONTEXT_FILE, os.R_OK)


def read_node_context() -> SavedContext:
    """Return this node's login, or raise UsageError with the reason why the user has none."""
    path = NODE_LOGIN_DIRECTORY / _CONTEXT_FILE
    try:
        with path.open("rb") as file:
            return _parse_context(NODE_CONTEXT, path, file.read(_FILE_BYTES_MAX))
    except PermissionError:
        raise UsageError(
            "permission denied: this node's login is for those who may use Docker's socket",
            hint="use sudo, or your own `dray login`",
        ) from None
    except OSError:
        raise UsageError(
            "you have no login for this node's cluster, and the node has none for its scripts",
            hint="an admin leaves one with `dray import compose PROJECT --login`",
        ) from None


def validate_context_name(name: str) -> None:
    """Validate a context name.

    Raises:
        UsageError: The message says what would do.
    """
    if not _CONTEXT_NAME_PATTERN.fullmatch(name):
        raise UsageError(
            f"{name[:80]!r} is not a valid context name",
            hint="1 to 128 letters, digits, '.', '_', ':', '@' or '-', a letter or digit first",
        )


def _parse_context(name: str, path: Path, content: bytes) -> SavedContext:
    import tomllib

    from dray.utils.utf8 import decode_text

    try:
        values: dict[str, Any] = tomllib.loads(decode_text(content))
        expiry = values["ends"]
        return SavedContext(
            name,
            parse_host_ports(",".join(values["host"])),
            str(values.get("cluster", "")),
            str(values.get("user", "")),
            str(values.get("role", "")),
            tuple(map(str, values.get("projects", ()))),
            expiry.timestamp(),
            path.parent,
        )
    except (ValueError, RecursionError, KeyError, TypeError, AttributeError, DrayError) as error:
        raise UsageError(
            f"{path} is damaged: {error}",
            hint=f"log in again, or remove it: `dray context rm {name}`",
        ) from error


def serialize_context(saved: SavedContext) -> bytes:
    """Return the content of `context.toml`. JSON strings and lists are also valid TOML."""
    import datetime
    import json

    expiry = datetime.datetime.fromtimestamp(saved.cert_expires_unix_s, datetime.UTC)
    values = {
        "host": [str(host) for host in saved.hosts],
        "cluster": saved.cluster_id,
        "user": saved.user,
        "role": saved.role,
        "projects": list(saved.projects),
    }
    lines = [
        f"{name} = {json.dumps(value, ensure_ascii=False)}\n" for name, value in values.items()
    ]
    return "".join([*lines, f"ends = {expiry:%Y-%m-%dT%H:%M:%SZ}\n"]).encode()
