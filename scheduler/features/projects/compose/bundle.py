"""Defines a bundle, which is Compose files in memory, and the file system that the loader sees."""

from __future__ import annotations

import errno
import posixpath
import stat
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from dray.cluster.commit_builds import CommitBuild, TreeEntry
from dray.cluster.directories import is_public
from dray.compose import Position
from dray.deploy.directories.scan import Status
from dray.deploy.directories.versions import Shipment
from dray.deploy.file_owners import FileAccess
from dray.errors import InvalidRequest
from dray.model import ProjectSpec
from dray.views import ProjectFile, Submission

ROOT: Final = "/dray-files"  # the loader needs absolute paths; this one is never opened
_PATH_LENGTH_MAX: Final = 1_024
_ID_MAX: Final = 2**31 - 1  # of a user or group


@dataclass(frozen=True, slots=True)
class ComposeBundle:
    """Everything that a project is loaded from. All paths are relative to the root of `files`.

    Attributes:
        files: The Compose files and all that they refer to.
        compose_files: As `-f`; empty: the default names, with the override file.
        project_name: As `-p`; empty: what the files say.
        project_directory: As `--project-directory`; empty: that of the first Compose file.
        env_files: As `--env-file`; empty: the project directory's `.env`.
        variables: In place of the environment.
        force_replace: As `--force-recreate`.
        pull: As `--pull`: "always", "missing" or empty.
        omitted: Paths that exist but are not in `files`, each with a reason such as "is a link".
            Using one is an error, also as part of a mounted directory.
        age_key: Decrypts SOPS files by running `sops`; empty: they are refused.
        has_directories: Local paths may become volumes and trees.
        stored_volumes: Docker's names of the volumes of local directories that have a node.
        is_tenant: The caller is a tenant.
        entries: All files of a commit, from which the cluster builds; empty: it builds nothing.
        preview_label: The project is a preview, with this `DRAY_PREVIEW`; empty: it is not.
        preview_seed: As in `LoadRequest`.
        production_env_files: Those of a preview's parent.
    """

    files: Sequence[ProjectFile]
    compose_files: Sequence[str] = ()
    project_name: str = ""
    project_directory: str = ""
    env_files: Sequence[str] = ()
    profiles: Sequence[str] = ()
    variables: Mapping[str, str] = field(default_factory=dict, repr=False)
    allow_ignored: bool = False
    force_replace: bool = False
    pull: str = ""
    omitted: Mapping[str, str] = field(default_factory=dict)
    age_key: str = field(default="", repr=False)
    has_directories: bool = False
    stored_volumes: frozenset[str] = frozenset()
    is_tenant: bool = False
    entries: Sequence[TreeEntry] = field(default=(), repr=False)
    preview_label: str = ""
    preview_seed: bytes = field(default=b"", repr=False)
    production_env_files: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class LoadedBundle:
    """The project of a bundle.

    Attributes:
        project: As its files and their local paths make it.
        submission: What the pipeline needs besides.
        positions: Where its fields were written, by path: "services.web.ports".
        shipments: The versions of its local directories.
        bundle: Has their files; set after the load.
        builds: If the bundle has `entries`. `project` has their images as the files name them.
        stand_ins: As in `Loaded`.
    """

    project: ProjectSpec
    submission: Submission
    positions: Mapping[str, Position]
    shipments: tuple[Shipment, ...] = ()
    bundle: ComposeBundle | None = field(default=None, repr=False)
    builds: tuple[CommitBuild, ...] = field(default=(), repr=False)
    stand_ins: Mapping[str, bytes | None] = field(default_factory=dict, repr=False)


class BundleFiles:
    """A bundle's files below `ROOT` (`FileSystem` and `SourceFiles`); nothing else exists.

    Attributes:
        files: By absolute path.
        omitted: The reasons of omitted files, by absolute path.
        paths_by_directory: All paths of both kinds below each directory, sorted.
    """

    def __init__(self, bundle: ComposeBundle) -> None:
        """Index the files.

        Raises:
            InvalidRequest: They could not be a directory tree.
        """
        self.files: dict[str, ProjectFile] = {}
        self.omitted = {f"{ROOT}/{path}": reason for path, reason in bundle.omitted.items()}
        self.paths_by_directory: dict[str, list[str]] = {ROOT: []}
        for file in bundle.files:
            _check_file(file)
            path = posixpath.normpath(f"{ROOT}/{file.path}")
            if path in self.files:
                raise _build_file_error(file, "is given twice")
            self.files[path] = file
        for path in sorted({*self.files, *self.omitted}):
            directory = path
            while (directory := posixpath.dirname(directory)) != "/":
                self.paths_by_directory.setdefault(directory, []).append(path)
        if both := self.files.keys() & self.paths_by_directory.keys():
            raise _build_file_error(self.files[min(both)], "is both a file and a directory")

    def read(self, path: str, bytes_max: int) -> bytes | None:
        """Return at most `bytes_max` + 1 bytes of a file, or None if there is none."""
        path = posixpath.normpath(path)
        if path in self.omitted or path in self.paths_by_directory:
            raise InvalidRequest(f"{path} {self.omitted.get(path, 'is not a file')}")
        if path == "/dev/null":  # the usual way to say "no env file"
            return b""
        return self.files[path].content[: bytes_max + 1] if path in self.files else None

    def exists(self, path: str) -> bool:
        """Return whether there is a file or directory of that name; `PATH/.` is a directory."""
        normal = posixpath.normpath(path)
        is_file = normal in self.files or normal in self.omitted or normal == "/dev/null"
        return normal in self.paths_by_directory or (is_file and not path.endswith("/."))

    def read_status(self, path: str, *, follows_links: bool = False) -> Status:
        """Return a file's type, mode, size and owner; a bundle has no links."""
        if path in self.paths_by_directory:
            return Status(stat.S_IFDIR | 0o755)
        if path in self.omitted:
            raise OSError(errno.EIO, f"it {self.omitted[path]}", path)
        if (file := self.files.get(path)) is None:
            raise FileNotFoundError(errno.ENOENT, "it is not among the project's files", path)
        owner = (file.uid or 0, file.gid or 0) if file.uid or file.gid else None
        mode = 0o644 if file.mode is None else file.mode & 0o7777 | stat.S_IWUSR
        return Status(stat.S_IFREG | mode, len(file.content), owner)

    def read_access(self, path: str) -> FileAccess | None:
        """Return a file's owner and mode; None: it is absent, or came without a mode."""
        file = self.files.get(posixpath.normpath(path))
        if file is None or file.mode is None:
            return None
        is_chosen = file.uid is not None and not is_public(file.mode)  # never so in git
        return FileAccess(file.mode, file.uid or 0, file.gid or 0, is_chosen)

    def list_names(self, path: str) -> list[str]:
        """Return the names in a directory."""
        below = (other[len(path) + 1 :] for other in self.paths_by_directory[path])
        return list({name.partition("/")[0] for name in below})

    def read_link(self, path: str) -> str:
        """Fail: a bundle has no links."""
        raise OSError(errno.EINVAL, "it is no link", path)

    def read_pieces(self, path: str) -> Iterator[bytes]:
        """Yield a file's content."""
        yield self.files[path].content


def hide_production_files(
    bundle: ComposeBundle, stand_ins: Mapping[str, bytes | None]
) -> ComposeBundle:
    """Replace env files and secrets in a preview's bundle, since a service may mount or copy them.

    Args:
        stand_ins: As in `Loaded`.
    """
    if not bundle.preview_label:
        return bundle
    own = list(map(posixpath.normpath, bundle.env_files))
    contents = {file.path: file.content for file in bundle.files}
    paths = (*contents, *(entry.path for entry in bundle.entries))
    hidden = {posixpath.relpath(path, ROOT): value for path, value in stand_ins.items()}
    hidden |= dict.fromkeys(map(posixpath.normpath, bundle.production_env_files))
    hidden |= dict.fromkeys(path for path in paths if posixpath.basename(path) == ".env")
    hidden = {path: value for path, value in hidden.items() if path not in own}
    variables = b"\n".join(contents.get(path, b"") for path in own)
    files = tuple(
        replace(file, content=hidden[file.path] or variables) if file.path in hidden else file
        for file in bundle.files
    )
    # A build reads git's objects, so it gets only one of the env files, and no secret's file.
    last = next((entry for entry in bundle.entries if entry.path in own[-1:]), None)
    entries = [entry for entry in bundle.entries if entry.path not in hidden]
    if last is not None:
        env_files = {path for path, value in hidden.items() if value is None}
        entries += (replace(last, path=e.path) for e in bundle.entries if e.path in env_files)
    return replace(bundle, files=files, entries=tuple(entries))


def strip_root(text: str) -> str:
    """Return a message with paths as the bundle names them."""
    return text.replace(f"{ROOT}/", "").replace(ROOT, ".")


def _check_file(file: ProjectFile) -> None:
    path = file.path
    if not 0 < len(path) <= _PATH_LENGTH_MAX or "\0" in path:
        raise _build_file_error(file, f"is not a path of 1 to {_PATH_LENGTH_MAX} characters")
    if path.startswith("/") or ".." in path.split("/"):
        raise _build_file_error(file, "must be relative and without `..`")
    if not all(0 <= (number or 0) <= _ID_MAX for number in (file.mode, file.uid, file.gid)):
        raise _build_file_error(file, "has an invalid mode or owner")


def _build_file_error(file: ProjectFile, text: str) -> InvalidRequest:
    return InvalidRequest(f"files: {file.path[:100]!r} {text}", context={"field": "files"})
