"""Defines the Compose loader's request, its sources and the problems that it reports."""

from __future__ import annotations

import enum
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol, TypeAlias

from dray.cluster.notices import NoticeKind
from dray.model import StringMap

SERVICE_COMPLETED_CONDITION: Final = "service_completed_successfully"
"""The condition of `depends_on` that makes the other service a job."""

COMPOSE_BYTES_MAX: Final = 16_777_216
"""Bytes of one file: programs write files of thousands of services."""

CONFIG_OR_SECRET_BYTES_MAX: Final = 500_000
"""Bytes of a config or secret: what a cluster takes."""

PROBLEMS_MAX: Final = 100
"""Problems reported per load."""
KeyPath: TypeAlias = tuple[str | int, ...]


class FileSystem(Protocol):
    """Where the loader reads files; the disk in the CLI, a dictionary in tests.

    Paths are absolute.
    """

    def read(self, path: str, bytes_max: int) -> bytes | None:
        """Return a file's content, at most `bytes_max` + 1 bytes of it.

        Or None if there is no such file.

        Raises:
            DrayError: The file exists and cannot be read; the message names it and says why.
        """
        ...

    def exists(self, path: str) -> bool:
        """Return whether there is a file or directory of that name."""
        ...


class SecretResolver(Protocol):
    """Decrypts files and runs commands for the loader: `dray.access.secret_sources` has one.

    Its methods raise a `DrayError` that holds no plaintext.
    """

    @property
    def allows_commands(self) -> bool:
        """Whether `run_command` may be called."""
        ...

    def decrypt(self, content: bytes, path: str, *, as_json: bool = False) -> bytes:
        """Return the plaintext of a SOPS file, in its own format or as JSON."""
        ...

    def run_command(self, argv: Sequence[str], directory: str, bytes_max: int) -> bytes:
        """Return what the command of a secret prints."""
        ...


class SecretScope(enum.Enum):
    """What a load asks its `SecretResolver` for. Only `ALL` gives a project that can be applied."""

    ALL = 1
    ENV_FILES = 2
    """Secrets that are encrypted or come from a command stay empty."""
    INTERPOLATION = 3
    """Encrypted env files of services are skipped too."""


@dataclass(frozen=True, slots=True)
class LoadRequest:
    """What to load, and how.

    Attributes:
        files: Absolute paths of Compose files; later ones are merged over earlier ones.
        project_name: The project's name; None: what the file or its directory says.
        project_directory: Absolute path that relative paths are resolved against; None: the first
            file's directory.
        profiles: Active profiles; "*" stands for all.
        services: Explicitly named services. Each activates its profiles, unless one is already
            active.
        environment: Variables for interpolation; they win over those of env files.
        env_files: Files with variables instead of the project directory's `.env`; None: that one,
            if it exists.
        interpolate: Whether `${…}` is replaced.
        allow_ignored: Load although some keys have no effect here; they are listed in
            `Loaded.ignored`.
        secret_scope: What is decrypted or fetched.
        applied_variables: The `COMPOSE_*` variables that the caller has applied itself.
        warnings: Warnings about the choice of the files; they are passed on to `Loaded.warnings`.
        directory_link: The symbolic link through which the user entered the project directory. It
            names the project, so `current` stays one project while its target changes.
        is_partial: Only `services` and their dependencies are used; others may lack env files.
        reads_env_files: Whether the `env_file` of a service is added to its `environment`.
        preview_seed: If set, `env_files` stand in for every other env file, and a secret that no
            variable gives gets a value derived from this.
    """

    files: tuple[str, ...]
    project_name: str | None = None
    project_directory: str | None = None
    profiles: tuple[str, ...] = ()
    services: tuple[str, ...] = ()
    environment: StringMap = ()
    env_files: tuple[str, ...] | None = None
    interpolate: bool = True
    allow_ignored: bool = False
    secret_scope: SecretScope = SecretScope.ALL
    applied_variables: frozenset[str] = frozenset()
    warnings: tuple[Problem, ...] = ()
    directory_link: str = ""
    is_partial: bool = False
    reads_env_files: bool = True
    preview_seed: bytes = field(default=b"", repr=False)


@dataclass(frozen=True, slots=True, order=True)
class Position:
    """A place in a file; line and column count from 1."""

    file: str
    line: int
    column: int

    def __str__(self) -> str:
        """Return the form that editors jump to: `compose.yaml:3:5`."""
        return f"{self.file}:{self.line}:{self.column}"


@dataclass(frozen=True, slots=True)
class Problem:
    """An error or a warning about a Compose file.

    Attributes:
        position: The position in a file; None when the problem is about no particular place (no
            file at all).
        path: The value concerned, as a path of keys: "services.web.ports[0]"; empty for the file as
            a whole.
        message: What is wrong with it.
        hint: What to do.
        kind: As a warning, with which others it is grouped, and when it is shown.
    """

    position: Position | None
    path: str
    message: str
    hint: str = ""
    kind: NoticeKind = field(default=NoticeKind.FILE, compare=False, repr=False)

    def __str__(self) -> str:
        """Return the problem as one line for display."""
        location = f"{self.position}: " if self.position else ""
        subject = f"{self.path}: " if self.path else ""
        hint = f" ({self.hint})" if self.hint else ""
        return f"{location}{subject}{self.message}{hint}"


def format_key_path(path: KeyPath) -> str:
    """Format a key path: services.web.ports[0]."""
    text = ""
    for part in path:
        if isinstance(part, int):
            text += f"[{part}]"
        else:
            text += f".{part}" if text else part
    return text
