"""Finds a host's `docker-compose` programs, and puts a script in the place of each. Blocks.

The program stays in its directory under another name. Root does this in directories that users
control, so each directory is opened once, and no file is written through a link or run.
"""

from __future__ import annotations

import contextlib
import os
import shlex
import shutil
import stat
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from itertools import islice, pairwise
from pathlib import Path
from typing import Final

lazy from dray.utils.programs import run_program

NAME: Final = "docker-compose"
DISPLACED_NAME: Final = "compose.before-dray"  # Docker takes any docker-* for a plugin
MARKER: Final = "# Written by dray, which removes it with the last imported project."
# Docker searches these in this order, after the user's own directory.
PLUGIN_DIRECTORIES: Final = (
    "usr/local/lib/docker/cli-plugins",
    "usr/local/libexec/docker/cli-plugins",
    "usr/lib/docker/cli-plugins",
    "usr/libexec/docker/cli-plugins",
)
_PROGRAM_DIRECTORIES: Final = ("usr/local/bin", "usr/local/sbin", "usr/bin", "opt/bin", "snap/bin")
_USER_DIRECTORIES: Final = (".docker/cli-plugins", ".local/bin", "bin")
_PACKAGE_DIRECTORIES: Final = ("usr/bin", *PLUGIN_DIRECTORIES[2:])
_HOMES_MAX: Final = 1_000
_SCRIPT_BYTES_MAX: Final = 16_384
_DIVERT_TIMEOUT_S: Final = 30.0


@dataclass(frozen=True, slots=True)
class ProgramDirectory:
    """A directory in which Docker or a shell looks for Compose. Methods raise `OSError`.

    Attributes:
        name: Its path relative to the home, or else to the root.
        home: The home directory that it belongs to; None: it is the system's.
    """

    root: Path
    name: str
    home: Path | None = None

    @property
    def program(self) -> Path:
        """The path by which Compose is started."""
        return (self.home or self.root) / self.name / NAME

    def cover(self, build_script: Callable[[Path], bytes], others: Collection[str]) -> None:
        """Replace a program that has appeared here, or update its script.

        Args:
            build_script: Returns the script for the path of the displaced program.
            others: The real paths of all covered programs; a link or a wrapper for one stays.
        """
        is_first = self.home is None and self.name == PLUGIN_DIRECTORIES[0]
        if not (is_first or self._has_files()):
            return
        with self._open() as directory:
            program, displaced = directory / NAME, directory / DISPLACED_NAME
            real = directory.readlink() / DISPLACED_NAME
            script, present = build_script(real), _read_script(program)
            if present and not (is_first or os.path.lexists(displaced)):
                if os.fsencode(real) in present:  # otherwise it is a user's copy of another script
                    self._restore(directory)  # the package was removed
            elif present or not os.path.lexists(program):
                # A package would not bring a deleted script back.
                if present != script and (present or is_first or self._is_packaged):
                    self._write_script(directory, script, displaces=False)
            elif _leads_to_displaced(directory):
                self._write_script(directory, script, displaces=False)
            elif os.path.isfile(program) and not _is_executable(program):
                return  # a download, whose `chmod` must not reach the script
            elif is_first or (os.path.isfile(program) and not _calls_covered(program, others)):
                if obstacle := self.find_obstacle():
                    raise OSError(obstacle)
                self._divert("--add")
                self._write_script(directory, script, displaces=True)

    def uncover(self) -> None:
        """Remove the script, and put the program back."""
        if _read_script(self.program) or os.path.lexists(self.program.with_name(DISPLACED_NAME)):
            with self._open() as directory:
                self._restore(directory)

    def find_obstacle(self) -> str:
        """Return why a program here cannot be replaced; empty: it can."""
        if self.name == "snap/bin":
            return "snapd manages it"
        directory = next(path for path in self.program.parents if os.path.isdir(path))
        return "" if os.access(directory, os.W_OK) else f"{directory} is not writable"

    def is_outside(self, directory: Path) -> bool:
        """Return whether a user's links lead to a directory that is not in their home."""
        real = Path(os.path.realpath(directory))
        return self.home is not None and not real.is_relative_to(os.path.realpath(self.home))

    def _has_files(self) -> bool:
        return any(os.path.lexists(self.program.with_name(n)) for n in (NAME, DISPLACED_NAME))

    @contextlib.contextmanager
    def _open(self) -> Iterator[Path]:
        """Yield a path that leads to this directory even if a user renames it or a parent."""
        descriptor = os.open(self.program.parent, os.O_RDONLY | os.O_DIRECTORY)
        try:
            directory = Path(f"/proc/self/fd/{descriptor}")
            if self.is_outside(directory):
                raise OSError(f"its directory is a link that leads out of {self.home}")
            yield directory
        finally:
            os.close(descriptor)

    def _write_script(self, directory: Path, script: bytes, *, displaces: bool) -> None:
        partial, owner = directory / f".{NAME}.new", directory.stat()
        partial.unlink(missing_ok=True)
        try:
            with partial.open("xb") as file:  # exclusive, so no link is followed
                file.write(script)
                file.flush()
                os.fchmod(file.fileno(), 0o755)
                if self.home:  # its user can still download over it
                    os.fchown(file.fileno(), owner.st_uid, owner.st_gid)
                os.fsync(file.fileno())
            if displaces:
                (directory / NAME).replace(directory / DISPLACED_NAME)
            partial.replace(directory / NAME)
        finally:
            partial.unlink(missing_ok=True)

    def _restore(self, directory: Path) -> None:
        program, displaced = directory / NAME, directory / DISPLACED_NAME
        self._divert("--remove")
        if os.path.exists(program) and not (
            _read_script(program) or _leads_to_displaced(directory)
        ):
            displaced.unlink(missing_ok=True)  # the program that a user has replaced meanwhile
        elif os.path.lexists(displaced):
            displaced.replace(program)
        else:
            program.unlink(missing_ok=True)

    @property
    def _is_packaged(self) -> bool:
        """Whether dpkg may install a file here, now or later."""
        has_dpkg = (self.root / "var/lib/dpkg/status").exists() and shutil.which("dpkg-divert")
        return bool(has_dpkg and self.home is None and self.name in _PACKAGE_DIRECTORIES)

    def _divert(self, action: str) -> None:
        """Tell dpkg which name its updates and removals apply to. Both actions can be repeated."""
        if not self._is_packaged:
            return
        command = (
            *("dpkg-divert", "--admindir", f"{self.root / 'var/lib/dpkg'}", "--local"),
            *("--no-rename", "--divert", f"/{self.name}/{DISPLACED_NAME}"),
            *(action, f"/{self.name}/{NAME}"),
        )
        result = run_program(command, timeout_s=_DIVERT_TIMEOUT_S)
        if result.status:
            raise OSError(" ".join(result.errors.split()))


def list_program_directories(root: Path) -> list[ProgramDirectory]:
    """Return each directory once, whether it exists or not; Docker's first one comes first."""
    system = (*PLUGIN_DIRECTORIES, *_PROGRAM_DIRECTORIES)
    directories = [ProgramDirectory(root, name) for name in system]
    for home in islice(filter(os.path.isdir, _list_homes(root)), _HOMES_MAX):
        directories += (ProgramDirectory(root, name, home) for name in _USER_DIRECTORIES)
    by_real_path: dict[str, ProgramDirectory] = {}
    # A user's link must not hide the directory of another user.
    for directory in sorted(directories, key=lambda item: item.is_outside(item.program.parent)):
        by_real_path.setdefault(os.path.realpath(directory.program.parent), directory)
    return list(by_real_path.values())


def _list_homes(root: Path) -> list[Path]:
    """Return the homes of local accounts, and those in /home: a directory service may be slow."""
    homes = [root / "root"]
    with contextlib.suppress(FileNotFoundError):
        lines = os.fsdecode((root / "etc/passwd").read_bytes()).splitlines()
        accounts = (line.split(":") for line in lines)
        homes += (root / fields[5].lstrip("/") for fields in accounts if len(fields) == 7)
    return list(dict.fromkeys((*homes, *sorted(root.glob("home/*")))))


def _read_start(path: Path) -> bytes:
    """Return the start of a regular file, and nothing for anything else."""
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):
        if stat.S_ISREG(path.lstat().st_mode):
            descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
            with open(descriptor, "rb") as file:
                return file.read(_SCRIPT_BYTES_MAX) or b""
    return b""


def _read_script(path: Path) -> bytes:
    """Return a file's content if dray has written it, and otherwise nothing."""
    content = _read_start(path)
    return content if MARKER.encode() in content[:200] else b""


def _is_executable(path: Path) -> bool:
    return os.path.isfile(path) and bool(path.stat().st_mode & 0o111)


def _leads_to_displaced(directory: Path) -> bool:
    """Return whether the program is a link to the displaced one, or to a script that runs that."""
    program, displaced = directory / NAME, directory / DISPLACED_NAME
    if not (program.is_symlink() and _is_executable(program) and os.path.exists(displaced)):
        return False
    real = os.fsencode(directory.readlink() / DISPLACED_NAME)
    return program.samefile(displaced) or real in _read_script(program.resolve())


def _calls_covered(program: Path, others: Collection[str]) -> bool:
    """Return whether a link or a shell script leads to a Compose that reaches dray.

    Such a script may add files, variables or `sudo`, which would be lost in its place.
    """
    target = program.resolve()
    if program.is_symlink() and str(target) in others:
        return True
    text = os.fsdecode(_read_start(target))
    for line in text.splitlines() if text.startswith("#!") else ():
        with contextlib.suppress(ValueError):  # a quotation continues on the next line
            words = shlex.split(line.removesuffix("\\"), comments=True)
            paths = (os.path.realpath(w) for w in words if w[:1] == "/" and w.endswith(f"/{NAME}"))
            if ("docker", "compose") in pairwise(map(os.path.basename, words)) or any(
                path in others and path != str(target) for path in paths
            ):
                return True
    return False
