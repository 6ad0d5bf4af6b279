"""Names the files of a deployment alike in every checkout, and compares them with the last ones."""

from __future__ import annotations

import os.path
from collections.abc import Set
from dataclasses import replace
from pathlib import PurePosixPath
from typing import Final
lazy import hashlib

from dray.compose import FileSystem, LoadRequest
from dray.convert.wire import SOURCE_BYTES_MAX
from dray.deploy.files import DEFAULT_FILE_NAMES, PIPE_PATH_PREFIXES
from dray.deploy.git_remotes import are_same_repository, find_checkout, read_remotes
from dray.model import ProjectSource
from dray.views import EarlierFile, EarlierFiles
lazy from dray.compose.canonical.config import read_service_names

_PART_BYTES_MAX: Final = SOURCE_BYTES_MAX // 3
_REMOTES_BYTES_MAX: Final = SOURCE_BYTES_MAX // 4
_PATH_OVERHEAD_BYTES: Final = 3  # protobuf's tag and length
_YAML_SUFFIXES: Final = (".yaml", ".yml")


def build_source(request: LoadRequest, files: FileSystem) -> ProjectSource:
    """Return the source of the project that a request loads."""
    directory = request.project_directory or os.path.dirname(request.files[0])
    root = find_checkout(directory, files)

    def name_file(path: str) -> str:
        if path.startswith(PIPE_PATH_PREFIXES):
            return "-"
        relative = os.path.relpath(path, directory)
        # The way from a checkout to a file outside it depends on where the checkout is.
        is_inside = PurePosixPath(path).is_relative_to(root or directory)
        return relative if is_inside else _name_outside_file(path, directory)

    env_files = tuple(map(name_file, request.env_files or ()))
    source = ProjectSource(
        _fit_names(tuple(map(name_file, request.files))),
        _fit_names(() if env_files == (".env",) else env_files),
        _fit_names((os.path.relpath(directory, root),))[0] if root else "",
    )
    return _add_remotes(source, read_remotes(root, files) if root else ())


def inherit_remotes(old: ProjectSource | None, new: ProjectSource) -> ProjectSource:
    """Return a source to store; files that know no repository do not make a project forget its."""
    is_known = new.git_remotes or new.git_url
    return new if old is None or is_known else _add_remotes(new, old.git_remotes)


def _add_remotes(source: ProjectSource, remotes: tuple[str, ...]) -> ProjectSource:
    """Return a source with the first of some remotes, as many as fit into it."""
    used_bytes = _measure_names((*source.files, *source.env_files, source.directory))
    while remotes and _measure_names(remotes) > min(
        _REMOTES_BYTES_MAX, SOURCE_BYTES_MAX - used_bytes
    ):
        remotes = remotes[:-1]
    return replace(source, git_remotes=remotes)


def _measure_names(names: tuple[str, ...]) -> int:
    return sum(len(name.encode()) + _PATH_OVERHEAD_BYTES for name in names)


def _name_outside_file(path: str, directory: str) -> str:
    """Return a file's name, with its directory's if only that can tell environments apart."""
    parent, name = os.path.split(path)
    is_generic = name in (".env", "env", *DEFAULT_FILE_NAMES)
    if is_generic and not PurePosixPath(directory).is_relative_to(parent):
        return f"…/{os.path.basename(parent)}/{name}"
    return f"…/{name}"


def _fit_names(names: tuple[str, ...]) -> tuple[str, ...]:
    """Return names as valid UTF-8, or their digest if the cluster would refuse their size."""
    encoded = [name.encode(errors="backslashreplace") for name in names]
    if sum(len(name) + _PATH_OVERHEAD_BYTES for name in encoded) <= _PART_BYTES_MAX:
        return tuple(name.decode() for name in encoded)
    digest = hashlib.sha256(b"\0".join(encoded)).hexdigest()[:12]
    return (f"{len(names)} paths ({digest})",)


def describe_source_change(project: str, old: ProjectSource | None, new: ProjectSource) -> str:
    """Return a sentence if a project was deployed from another source; else nothing."""
    if old is None or not (old.files or old.git_url):
        return ""
    # An exported tree has no repository, so it knows less about its directory and other files.
    are_both_in_git = bool(old.directory and new.directory)
    is_moved = are_both_in_git and old.directory != new.directory
    has_same_files = _are_same_files(old.files, new.files)
    has_same_files &= _are_same_files(old.env_files, new.env_files)
    are_both_cloned = bool(old.git_remotes and new.git_remotes)
    is_unrelated = are_both_cloned and not are_same_repository(old.git_remotes, new.git_remotes)
    if has_same_files and not (is_moved or is_unrelated) and old.git_url == new.git_url:
        return ""
    before, now = (
        _format_source(source, with_directory=is_moved, with_remote=is_unrelated)
        for source in (old, new)
    )
    return f"project {project} was deployed from {before}, not from {now}"


def read_earlier_files(old: ProjectSource, directory: str, files: FileSystem) -> EarlierFiles:
    """Return what a project directory has of the Compose files of another source; blocks."""
    found = []
    for name in old.files:
        if files.exists(path := os.path.join(directory, name)):
            services = read_service_names(LoadRequest(files=(path,)), files)
            found.append(EarlierFile(name, tuple(sorted(services or ())), services is None))
    return EarlierFiles(old, tuple(found))


def is_from_elsewhere(earlier: EarlierFiles, new: ProjectSource) -> bool:
    """Return whether a project came from another repository or directory than a new source."""
    old = earlier.source
    if describe_source_change("", old, replace(new, files=old.files, env_files=old.env_files)):
        return True
    if old.git_remotes and new.git_remotes:
        return False
    # Without a repository, only the files that it had tell a directory from another one.
    names = {name for name in old.files if name.endswith(_YAML_SUFFIXES) and name[0] != "…"}
    return bool(names) and names.isdisjoint(file.name for file in earlier.files)


def drops_settings(earlier: EarlierFiles, new: ProjectSource, services: Set[str]) -> bool:
    """Return whether deployed services would lose the settings of an env file or a Compose file.

    A file that has only other services does not count, since one project may be deployed from
    several in turn. Nor does one that was deleted or renamed.
    """
    has_same_env_files = _are_same_files(earlier.source.env_files, new.env_files)
    return bool(services and (not has_same_env_files or _list_left_out(earlier, new, services)))


def inherit_files(earlier: EarlierFiles, new: ProjectSource, spared: Set[str]) -> ProjectSource:
    """Return a source to store, which still names the files of services that stay as deployed.

    Otherwise `up SERVICE` with a forgotten file would let the next `up` forget it unasked.
    """
    if not spared:
        return new
    old, left_out = earlier.source, _list_left_out(earlier, new, spared)
    kept = [name for name in old.files if name in left_out or name in new.files]
    names = tuple(dict.fromkeys((*kept, *new.files))) if left_out else new.files
    return replace(new, files=_fit_names(names), env_files=new.env_files or old.env_files)


def _list_left_out(earlier: EarlierFiles, new: ProjectSource, services: Set[str]) -> list[str]:
    """Return the Compose files that a new source lacks, and that may define some services."""
    return [
        file.name
        for file in earlier.files
        if file.name not in new.files
        if file.may_define_others or not services.isdisjoint(file.services)
    ]


def _are_same_files(old: tuple[str, ...], new: tuple[str, ...]) -> bool:
    def is_shortened(short: str, full: str) -> bool:
        return short.startswith("…/") and full.startswith("../") and full.endswith(short[1:])

    return len(old) == len(new) and all(
        before == now or is_shortened(before, now) or is_shortened(now, before)
        for before, now in zip(old, new, strict=True)
    )


def _format_source(source: ProjectSource, *, with_directory: bool, with_remote: bool) -> str:
    def join_names(names: tuple[str, ...]) -> str:
        return " + ".join("a pipe" if name == "-" else name for name in names)

    text = join_names(source.files) or "the files"
    text += f" with {join_names(source.env_files)}" if source.env_files else ""
    text += f" in {source.directory}/" if with_directory else ""
    repository = source.git_remotes[0] if with_remote else source.git_url
    text += f" of {repository}" if repository else ""
    return "".join(character if character.isprintable() else "?" for character in text)
