"""Keeps a person's access to clusters: a context for each, one of which is in use.

    ~/.config/dray/context                  name of the one in use
    ~/.config/dray/contexts/NAME/           context.toml, cert.pem, key.pem, ca.pem

Each start of the command reads the one in use, so nothing here imports `cryptography`: until when
its certificate holds is in `context.toml`.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from dray.addresses import ADDRESSES_MAX, parse_host_ports
from dray.atomic_files import write_file
from dray.cli.access.saved_context import SavedContext
from dray.cli.exit_status import UsageError
from dray.errors import DrayError, FailedPrecondition

__all__ = ["Contexts", "check_name", "config_folder"]

_BYTES_MAX: Final = 65_536
_NAME: Final = re.compile(r"[A-Za-z0-9:][A-Za-z0-9._:@-]{0,127}", re.ASCII)
_FILE: Final = "context.toml"
_PREVIOUS: Final = "previous.pem"  # the certificate before the last renewal


def config_folder(environment: Mapping[str, str]) -> Path:
    """Return the folder of everything that a person sets for this command."""
    home = environment.get("XDG_CONFIG_HOME") or str(Path(environment.get("HOME", "/"), ".config"))
    return Path(home) / "dray"


class Contexts:
    """The contexts of one person on this machine."""

    def __init__(self, folder: Path) -> None:
        """Keep them in a folder: that of `config_folder`."""
        self._folder = folder
        self._in_use = folder / "context"
        self._all = folder / "contexts"

    def in_use(self) -> str:
        """Return the name of the context in use; empty: none is."""
        try:
            with self._in_use.open("rb") as file:
                return file.read(_BYTES_MAX).decode("utf-8", "replace").strip()
        except OSError:
            return ""

    def names(self) -> list[str]:
        """Return the names of all contexts."""
        try:
            found = os.listdir(self._all)
        except OSError:
            return []
        return sorted(name for name in found if _NAME.fullmatch(name))

    def read(self, name: str) -> SavedContext:
        """Return a context.

        Raises:
            UsageError: There is none of this name, or its file is damaged.
        """
        path = self._all / name / _FILE
        try:
            if not _NAME.fullmatch(name):
                raise FileNotFoundError
            with path.open("rb") as file:
                content = file.read(_BYTES_MAX)
        except (FileNotFoundError, NotADirectoryError):
            raise UsageError(
                f"there is no context {name!r}",
                hint="`dray context ls` lists them, `dray context use NAME` chooses one",
            ) from None
        except OSError as error:
            raise UsageError(f"cannot read {path}: {error.strerror}") from error
        return _parsed(name, path, content)

    def check_writable(self) -> None:
        """Make sure that a context could be written, and write nothing.

        Raises:
            FailedPrecondition: The message names the folder.
        """
        place = self._all
        while not place.exists() and place != place.parent:
            place = place.parent
        if not place.is_dir() or not os.access(place, os.W_OK | os.X_OK):
            raise FailedPrecondition(
                f"cannot write into {place}", hint="set XDG_CONFIG_HOME to another folder"
            )

    def save(
        self, saved: SavedContext, *, certificate: bytes, private_key: bytes, authorities: bytes
    ) -> SavedContext:
        """Write a context, in place of any of the same name, and return it with its folder.

        Raises:
            UsageError: Its name cannot be one.
        """
        check_name(saved.name)
        import shutil
        import tempfile

        self._all.mkdir(mode=0o700, parents=True, exist_ok=True)
        target = self._all / saved.name
        # Names with a dot at their beginning are no contexts: what a crash leaves is never read.
        with tempfile.TemporaryDirectory(dir=self._all, prefix=".") as place:
            made = Path(place, "new")
            made.mkdir(mode=0o700)
            write_file(made / "cert.pem", certificate)
            write_file(made / "key.pem", private_key)
            write_file(made / "ca.pem", authorities)
            write_file(made / _FILE, _text(saved))
            with contextlib.suppress(FileNotFoundError):
                target.rename(Path(place, "old"))
            made.rename(target)
            shutil.rmtree(Path(place, "old"), ignore_errors=True)
        return self.read(saved.name)

    def renewed(self, saved: SavedContext, *, certificate: bytes, authorities: bytes) -> None:
        """Write a new certificate for the same key, so that any mix of old and new files works."""
        with contextlib.suppress(OSError):  # a lost certificate needs no backup
            if (old := saved.cert.read_bytes()) != certificate:
                write_file(saved.folder / _PREVIOUS, old)
        write_file(saved.ca, authorities)
        write_file(saved.cert, certificate)
        write_file(saved.folder / _FILE, _text(saved))

    def add_hosts(self, name: str, addresses: Sequence[str]) -> None:
        """Add running schedulers to a context, so that it works when its first one is lost.

        Those that it has stay while there is space: they may only be restarting. Errors are
        ignored, since the context works as it is.
        """
        from dataclasses import replace

        with contextlib.suppress(OSError, DrayError, UsageError):
            saved = self.read(name)  # again: a renewal may have changed it
            running = parse_host_ports(",".join(addresses))
            hosts = tuple(dict.fromkeys((saved.hosts[0], *running, *saved.hosts)))[:ADDRESSES_MAX]
            if set(hosts) != set(saved.hosts):
                write_file(saved.folder / _FILE, _text(replace(saved, hosts=hosts)))

    def fall_back(self, saved: SavedContext, now_unix_s: float) -> SavedContext:
        """Swap in the previous certificate if only that one is valid now; return the context."""
        from dataclasses import replace

        from dray.access.reading import is_fallback, valid_until_unix_s

        with contextlib.suppress(OSError, DrayError):  # the connection reports what is wrong
            previous, authorities = (saved.folder / _PREVIOUS).read_bytes(), saved.ca.read_bytes()
            if is_fallback(previous, saved.cert.read_bytes(), authorities, now_unix_s):
                restored = replace(saved, ends_unix_s=valid_until_unix_s(previous))
                self.renewed(restored, certificate=previous, authorities=authorities)
                return restored
        return saved

    def use(self, name: str) -> None:
        """Let the commands that name no cluster go to this context's."""
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_file(self._in_use, f"{name}\n".encode())

    def remove(self, name: str) -> None:
        """Delete a context with its key; if it was in use, none is from now on.

        Raises:
            UsageError: There is none.
        """
        if name not in self.names():
            self.read(name)  # says why
        import shutil

        if self.in_use() == name:
            self._in_use.unlink()
        shutil.rmtree(self._all / name)


def check_name(name: str) -> None:
    """Refuse what cannot be the name of a context.

    Raises:
        UsageError: The message says what would do.
    """
    if not _NAME.fullmatch(name):
        raise UsageError(
            f"{name[:80]!r} is not a valid context name",
            hint="1 to 128 letters, digits, '.', '_', ':', '@' or '-', a letter or digit first",
        )


def _parsed(name: str, path: Path, content: bytes) -> SavedContext:
    from dray.toml_text import parse_toml

    try:
        values: dict[str, Any] = parse_toml(content)
        ends = values["ends"]
        return SavedContext(
            name,
            parse_host_ports(",".join(values["host"])),
            str(values.get("cluster", "")),
            str(values.get("user", "")),
            str(values.get("role", "")),
            tuple(map(str, values.get("projects", ()))),
            ends.timestamp(),
            path.parent,
        )
    except (ValueError, KeyError, TypeError, AttributeError, DrayError) as error:
        raise UsageError(
            f"{path} is damaged: {error}",
            hint=f"log in again, or remove it: `dray context rm {name}`",
        ) from error


def _text(saved: SavedContext) -> bytes:
    """Return the content of `context.toml`. TOML reads what JSON writes of texts and lists."""
    import datetime
    import json

    ends = datetime.datetime.fromtimestamp(saved.ends_unix_s, datetime.UTC)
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
    return "".join([*lines, f"ends = {ends:%Y-%m-%dT%H:%M:%SZ}\n"]).encode()
