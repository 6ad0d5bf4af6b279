"""Shortens and words the lists of files that the replacement of containers discards."""

from __future__ import annotations

import posixpath
import shlex
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final

from dray.views.changed_files import ChangedFiles
from dray.views.text import join_truncated, pluralize

if TYPE_CHECKING:
    from dray.cluster.node_messages import ReplacedContainer

PREVIEW_TIMEOUT_S: Final = 10.0  # for all containers; a drain or a move waits for the list
PATHS_MAX: Final = 8  # of one container
_LINES_MAX: Final = 20
_NAMES_SHOWN_MAX: Final = 20


def summarize_paths(files: Sequence[str]) -> list[str]:
    """Return the most specific `PATHS_MAX` paths that cover some files; directories end in "/".

    If the root directory has more entries than that, the last path is "/".
    """
    done, directories = list[str](), [sorted(files)] if files else []
    while directories:
        group = directories.pop(0)  # the shallowest first
        common = posixpath.commonpath((group[0], group[-1])).rstrip("/")
        children: dict[str, list[str]] = {}
        for path in group if len(group) > 1 else ():
            children.setdefault(path[len(common) + 1 :].partition("/")[0], []).append(path)
        if len(group) == 1:
            done.append(group[0])
        elif len(done) + len(directories) + len(children) <= PATHS_MAX:
            directories += children.values()
        elif common:
            done.append(f"{common}/")
        else:
            first = list(children.items())[: PATHS_MAX - 1]
            return [*(g[0] if len(g) == 1 else f"/{name}/" for name, g in first), "/"]
    return sorted(done)


def describe_discarded_files(containers: Iterable[tuple[str, ChangedFiles]]) -> list[str]:
    """Return what the replacement of these named containers discards; equal ones share a line."""
    names_by_files: dict[ChangedFiles, list[str]] = {}
    for name, files in containers:
        if files.count or files.problem:
            names_by_files.setdefault(files, []).append(name)
    lines = [_describe(names, files) for files, names in names_by_files.items()]
    if others := [name for names in list(names_by_files.values())[_LINES_MAX:] for name in names]:
        shown = join_truncated(others, _NAMES_SHOWN_MAX)
        lines[_LINES_MAX:] = [f"replacing {shown} may leave behind changed files too"]
    return lines


def describe_kept_files(replica: str, node: str, container: ReplacedContainer) -> str:
    """Return which files a replica's old container has changed, and how to get them."""
    files, source = container.files, "/"
    what = f"files that may have changed ({files.problem})"
    if files.count:
        source = posixpath.commonpath(files.paths)
        count = f"{'at least ' if files.problem else ''}{pluralize(files.count, 'changed file')}"
        what = f"{count} outside the mounts ({', '.join(files.paths)})"
    command = ["docker", "cp", f"{container.name}:{source}", "."]
    if container.archive:
        command = ["tar", "-xf", container.archive]
    return (
        f"{node} keeps {what} of the old container of {replica}, until the replica is next "
        f"deployed or is removed; to get them, run `{shlex.join(command)}` there"
    )


def _describe(names: Sequence[str], files: ChangedFiles) -> str:
    action = f"replacing {join_truncated(names, _NAMES_SHOWN_MAX)}"
    if not files.count:
        question = f"{action} leaves behind files outside the mounts"
        return f"it is unknown whether {question}: {files.problem}"
    count = pluralize(files.count, "changed file")
    text = f"{action} leaves behind {count} outside the mounts: {', '.join(files.paths)}"
    return f"{text}; there may be more: {files.problem}" if files.problem else text
