"""Resolves relative paths against the directory of the Compose file that contains them."""

from __future__ import annotations

import posixpath
from typing import Any, Final

from dray.compose.canonical.short_syntax import is_windows_path
from dray.compose.mount_owners import list_mount_owners
from dray.compose.parse.tree import MarkedDict, MarkedList
from dray.compose.session import LoadSession
from dray.compose.types import KeyPath

_REMOTE_CONTEXT_PREFIXES: Final = (
    "https://",
    "http://",
    "git://",
    "ssh://",
    "github.com/",
    "git@",
    "service:",
)


def make_absolute(path: str, directory: str, home: str) -> str:
    """Return a path as an absolute one; `~` is the home directory."""
    if path.startswith("~"):
        return posixpath.normpath(posixpath.join(home, path[1:].lstrip("/")))
    if not path or path.startswith("/"):
        return path
    return posixpath.normpath(posixpath.join(directory, path))


def _resolve_mount_path(path: str, directory: str, home: str) -> str:
    return path if is_windows_path(path) else make_absolute(path, directory, home) or directory


def resolve_paths(session: LoadSession, tree: MarkedDict, directory: str) -> None:
    """Make the paths of a tree absolute, in place; the tree has long syntaxes only.

    Args:
        session: Has the home directory, and gathers problems and local mount sources.
        tree: A file's content.
        directory: What relative paths are resolved against.
    """
    home = session.home
    for name, service in _section_entries(tree, "services"):
        resolve_service_paths(session, service, name, directory)
    for section in ("configs", "secrets"):
        for _, resource in _section_entries(tree, section):
            if isinstance(resource.get("file"), str):
                resource["file"] = _resolve_mount_path(resource["file"], directory, home)
    for _, volume in _section_entries(tree, "volumes"):
        options = volume.get("driver_opts")
        if volume.get("driver") != "local" or not isinstance(options, MarkedDict):
            continue
        if options.get("o") == "bind" and isinstance(options.get("device"), str):
            options["device"] = _resolve_mount_path(options["device"], directory, home)


def _section_entries(tree: Any, section: str) -> list[tuple[str, MarkedDict]]:
    entries = tree.get(section)
    if not isinstance(entries, MarkedDict):
        return []
    return [(name, entry) for name, entry in entries.items() if isinstance(entry, MarkedDict)]


def resolve_service_paths(
    session: LoadSession, service: MarkedDict, name: str, directory: str
) -> None:
    """Make the paths of one service absolute, in place."""
    home = session.home
    build = service.get("build")
    if isinstance(build, MarkedDict):
        _resolve_build_paths(build, directory, home)
    for key in ("env_file", "develop"):
        parent = service.get(key)
        items = parent.get("watch") if isinstance(parent, MarkedDict) else parent
        for item in items if isinstance(items, MarkedList) else ():
            if isinstance(item, MarkedDict) and isinstance(item.get("path"), str):
                item["path"] = make_absolute(item["path"], directory, home)
    labels = service.get("label_file")
    if isinstance(labels, MarkedList):
        labels[:] = [
            make_absolute(label, directory, home) if isinstance(label, str) else label
            for label in labels
        ]
    extends = service.get("extends")
    if isinstance(extends, MarkedDict) and isinstance(extends.get("file"), str):
        extends["file"] = make_absolute(extends["file"], directory, home)
    for below, owner in list_mount_owners(service):
        _resolve_bind_sources(session, owner.get("volumes"), ("services", name, *below), directory)


def _resolve_bind_sources(
    session: LoadSession, volumes: object, owner_path: KeyPath, directory: str
) -> None:
    home, problems = session.home, session.problems
    for index, volume in enumerate(volumes if isinstance(volumes, MarkedList) else ()):
        if not isinstance(volume, MarkedDict) or volume.get("type") != "bind":
            continue
        source = volume.get("source")
        if isinstance(source, str):
            volume["source"] = _resolve_mount_path(source, directory, home)
            if volume["source"] != source or session.is_below_user_directory(source):
                session.local_sources.add(volume["source"])
        elif source is None:
            path = (*owner_path, "volumes", index)
            if problems.is_rejected_or_incomplete((*path, "source")):
                problems.reject(path)
            else:
                problems.add(volume.mark, path, "a bind mount needs a source")


def _resolve_build_paths(build: MarkedDict, directory: str, home: str) -> None:
    if isinstance(build.get("context"), str):
        build["context"] = _resolve_build_context(build["context"], directory, home)
    contexts = build.get("additional_contexts")
    if isinstance(contexts, MarkedDict):
        for name, context in contexts.items():
            if isinstance(context, str):
                contexts[name] = _resolve_build_context(context, directory, home)
    ssh = build.get("ssh")
    if isinstance(ssh, MarkedDict):
        for name, path in ssh.items():
            if isinstance(path, str):
                ssh[name] = _resolve_mount_path(path, directory, home)


def _resolve_build_context(context: str, directory: str, home: str) -> str:
    if "://" in context or context.startswith(_REMOTE_CONTEXT_PREFIXES):
        return context
    return make_absolute(context, directory, home)
