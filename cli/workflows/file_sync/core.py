"""Maps changed files to the actions that each service's `develop.watch` rules require. Pure."""

from __future__ import annotations

import posixpath
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from dray.utils.ignore_patterns import matches_patterns


@dataclass(frozen=True, slots=True)
class WatchRule:
    """One entry of `develop.watch`.

    Attributes:
        path: The watched path, absolute.
        action: As in the file: "sync", "rebuild" …
        target: The destination in the container.
        ignore: Patterns in `.dockerignore` syntax, relative to `path`.
        include: If not empty, only paths that match these patterns count.
        initial_sync: `initial_sync`: all files are also copied at the start.
        post_sync_command: Runs in the container after a sync; empty for none.
        user: The user that runs it; empty for the container's.
        mount_targets: The targets of the service's volumes and other mounts.
    """

    service: str
    path: str
    action: str
    target: str = ""
    ignore: tuple[str, ...] = ()
    include: tuple[str, ...] = ()
    initial_sync: bool = False
    post_sync_command: tuple[str, ...] = ()
    user: str = ""
    mount_targets: tuple[str, ...] = ()

    def applies_to(self, path: str) -> bool:
        """Return whether the rule applies to a path."""
        if path != self.path and not path.startswith(f"{self.path.rstrip('/')}/"):
            return False
        inner = posixpath.relpath(path, self.path)
        is_wanted = not self.include or inner == "." or matches_patterns(inner, self.include)
        return is_wanted and not matches_patterns(inner, self.ignore)

    def container_path(self, path: str) -> str:
        """Return where a path goes in the container."""
        return posixpath.normpath(posixpath.join(self.target, posixpath.relpath(path, self.path)))

    def may_remove_in_container(self, path: str) -> bool:
        """Return whether deleting a local path should delete its copy in the container.

        Not if the watched path itself is gone, and never an entire volume, whose data is not a
        copy.
        """
        destination = f"{self.container_path(path)}/"
        return path != self.path and not any(
            f"{mount}/".startswith(destination) for mount in self.mount_targets
        )


@dataclass(slots=True)
class WatchActions:
    """The actions for one service; the first field that is set supersedes those below it.

    Attributes:
        needs_rebuild: Rebuild its image.
        needs_redeploy: Replace its tasks, with the files present from the start.
        needs_restart: Replace its tasks.
        files_to_copy: The files to copy: local paths by container path.
        paths_to_remove: The container paths to delete.
        user_by_command: The commands to run afterwards, each with its user.
    """

    needs_rebuild: bool = False
    needs_redeploy: bool = False
    needs_restart: bool = False
    files_to_copy: dict[str, str] = field(default_factory=dict)
    paths_to_remove: set[str] = field(default_factory=set)
    user_by_command: dict[tuple[str, ...], str] = field(default_factory=dict)


def parse_watch_rules(
    config: Mapping[str, Any], services: Iterable[str] = ()
) -> tuple[WatchRule, ...]:
    """Return the rules of a canonical config, of some services or of all."""
    wanted = frozenset(services)
    rules = []
    for name, service in config["services"].items():
        mounts = tuple(
            posixpath.normpath(volume["target"]) for volume in service.get("volumes") or ()
        )
        for entry in (service.get("develop") or {}).get("watch") or ():
            if wanted and name not in wanted:
                continue
            hook = entry.get("exec") or {}
            rule = WatchRule(
                name,
                entry["path"],
                entry["action"],
                entry.get("target") or "",
                tuple(entry.get("ignore") or ()),
                tuple(entry.get("include") or ()),
                bool(entry.get("initial_sync")),
                tuple(hook.get("command") or ()) if entry["action"] == "sync+exec" else (),
                str(hook.get("user") or ""),
                mounts,
            )
            rules.append(rule)
    return tuple(rules)


def plan_actions(
    changes: Mapping[str, bool], rules: Sequence[WatchRule]
) -> dict[str, WatchActions]:
    """Return the actions that changed files require, by service.

    Args:
        changes: Absolute paths, and whether each is there.
    """
    by_service: dict[str, WatchActions] = {}
    for path, exists in sorted(changes.items()):
        for rule in rules:
            if not rule.applies_to(path):
                continue
            work = by_service.setdefault(rule.service, WatchActions())
            match rule.action:
                case "rebuild":
                    work.needs_rebuild = True
                case "restart":
                    work.needs_restart = True
                case "sync+restart":
                    work.needs_redeploy = True
                case _ if exists:
                    work.files_to_copy[rule.container_path(path)] = path
                case _ if rule.may_remove_in_container(path):
                    work.paths_to_remove.add(rule.container_path(path))
                case _:
                    continue
            if rule.post_sync_command:
                work.user_by_command[rule.post_sync_command] = rule.user
    return by_service
