"""Gives configs and secrets the owners and modes of their files, as Compose's bind mounts do.

On the server these are a user's decision. On another computer they are often an accident: a laptop
has a password as user 501 with mode 0600, CI writes it with 0644, and git stores no owner. There,
a deployed file keeps its readers. Nowhere does a file take them away from a service that may be one
of them: earlier releases have mounted every file with 0444.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from dray.cluster.directories import is_public
from dray.cluster.notices import Notice, NoticeKind
from dray.deploy.directories.modes import find_uniform_mode, guess_mode, is_mode_unknown
from dray.deploy.directories.owners import choose_copy_owner, parse_user
from dray.model import ContainerSpec, FileMount, ProjectSpec, ServiceSpec

_SECTIONS: Final = ("configs", "secrets")
_DEFAULT_MODE: Final = 0o444
_READ_BITS: Final = 0o444
_EXECUTE_BITS: Final = 0o111


@dataclass(frozen=True, slots=True)
class FileAccess:
    """The owner and mode of the file behind a config or secret.

    Attributes:
        is_chosen: They were set for the containers, and do not just follow from who deploys.
        is_guessed: The file system has no modes.
    """

    mode: int
    uid: int = 0
    gid: int = 0
    is_chosen: bool = False
    is_guessed: bool = False


def list_source_paths(
    project: ProjectSpec, config: Mapping[str, Any]
) -> dict[tuple[str, str], str]:
    """Return the `file:` of each config and secret that a service mounts, by section and key."""
    return {
        (section, mount.source): path
        for service in project.services
        for section in _SECTIONS
        for mount in getattr(service.task.container, section)
        if (path := ((config.get(section) or {}).get(mount.source) or {}).get("file"))
    }


def read_file_access(path: str, project_directory: str, *, is_server: bool) -> FileAccess | None:
    """Return the owner and mode of a local file; None: it is absent, or a pipe. Blocks."""
    try:
        status, checkout = os.stat(path), os.stat(project_directory)
        if not stat.S_ISREG(status.st_mode):
            return None
        mode, uid, gid = status.st_mode, status.st_uid, status.st_gid
        if mode & stat.S_IXUSR and is_mode_unknown(mode, find_uniform_mode(project_directory)):
            with open(path, "rb") as file:
                return FileAccess(guess_mode(mode, file.read(4)), uid, gid, is_guessed=True)
    except OSError:  # the loader has reported a file that it needs and cannot read
        return None
    # A CI job often runs as another user than the one who has checked the files out.
    user, group = (os.geteuid(), os.getegid()) if hasattr(os, "geteuid") else (0, 0)
    has_other_group = bool(mode & stat.S_IRGRP) and gid not in (checkout.st_gid, group)
    is_given_away = uid not in (checkout.st_uid, user) or has_other_group
    return FileAccess(mode, uid, gid, is_server or (is_given_away and not is_public(mode)))


def apply_file_access(
    project: ProjectSpec,
    config: Mapping[str, Any],
    deployed: ProjectSpec | None,
    read: Callable[[str], FileAccess | None],
) -> tuple[ProjectSpec, list[Notice]]:
    """Return a loaded project with the owners and modes of its files, and warnings about them.

    A service's own `uid`, `gid` and `mode` win, although Compose ignores them for a file.

    Args:
        read: Returns those of a path; None: unknown, so the deployed ones stay.
    """
    files = {key: read(path) for key, path in list_source_paths(project, config).items()}
    earlier = {spec.name: spec.task.container for spec in deployed.services} if deployed else {}
    notices: list[Notice] = []

    def convert(service: ServiceSpec, section: str) -> Iterator[FileMount]:
        container, before = service.task.container, earlier.get(service.name)
        with_mode = _list_sources_with_mode(config, service.name, section)
        for mount in getattr(container, section):
            if (section, mount.source) not in files:
                yield mount
                continue
            file = files[section, mount.source]
            previous = _find_previous(mount, section, before, container.user) if before else None
            has_mode = mount.mode != _DEFAULT_MODE or mount.source in with_mode
            settled = _settle(mount, file, previous, container.user, has_mode)
            if file and previous and _may_lock_out(mount, settled, previous, container.user):
                accident = replace(file, is_chosen=False)
                settled = _settle(mount, accident, previous, container.user, has_mode)
            # Secrets are read, not run, so an execute bit alone is no reason for a new container.
            is_secret_of_file = section == "secrets" and not has_mode
            if previous and is_secret_of_file and not (settled.mode ^ previous.mode) & _READ_BITS:
                settled = replace(settled, mode=previous.mode)
            if file and (text := _describe(settled, file, previous, container.user, has_mode)):
                path = f"services.{service.name}.{section}.{mount.source}"
                notices.append(Notice(NoticeKind.FILE_ACCESS, path, f"{path} {text}", "", False))
            yield settled

    def settle(service: ServiceSpec) -> ServiceSpec:
        configs, secrets = (tuple(convert(service, section)) for section in _SECTIONS)
        container = replace(service.task.container, configs=configs, secrets=secrets)
        return replace(service, task=replace(service.task, container=container))

    services = tuple(map(settle, project.services)) if files else project.services
    return replace(project, services=services), notices


def _list_sources_with_mode(config: Mapping[str, Any], service: str, section: str) -> set[str]:
    """Return the keys for which a service states a mode; a `pre_start` step has no entry."""
    services = config["services"]
    entries = [services[service]] if service in services else services.values()
    mounts = (mount for entry in entries for mount in entry.get(section) or ())
    return {mount["source"] for mount in mounts if mount.get("mode") is not None}


def _find_previous(
    mount: FileMount, section: str, before: ContainerSpec, user: str
) -> FileMount | None:
    """Return the deployed mount of a file. One that was its service's own follows a new `user`."""
    mounts: list[FileMount] = [m for m in getattr(before, section) if m.source == mount.source]
    previous = min(mounts, key=lambda old: old.target != mount.target, default=None)
    old_user = parse_user(before.user) or (0, 0)
    if previous and before.user != user and (previous.uid or "0") == str(old_user[0]):
        return choose_copy_owner(previous, None, user, is_chosen=False)
    return previous


def _settle(
    mount: FileMount, file: FileAccess | None, previous: FileMount | None, user: str, has_mode: bool
) -> FileMount:
    mode = mount.mode if has_mode else _choose_mode(mount, file, previous)
    return _choose_owner(replace(mount, mode=mode), file, previous, user)


def _may_lock_out(written: FileMount, settled: FileMount, previous: FileMount, user: str) -> bool:
    """Return whether a service may lose a file that it could read."""
    ids = parse_user(user)
    # A program that starts as root may switch to any user, so root is no known reader.
    if ids and ids[0]:
        could_read, can_read = _is_readable(previous, ids), _is_readable(settled, ids)
    else:
        could_read = bool(previous.mode & stat.S_IROTH)
        can_read = bool(settled.mode & stat.S_IROTH or written.uid)
    # An earlier release has left a file with a stated mode to root, and its service relies on that.
    return (could_read or not previous.uid) and not can_read


def _is_readable(mount: FileMount, ids: tuple[int, int]) -> bool:
    is_owner = (mount.uid or "0") == str(ids[0])
    is_in_group = (mount.gid or "0") == str(ids[1])
    bit = stat.S_IRUSR if is_owner else stat.S_IRGRP if is_in_group else stat.S_IROTH
    return bool(mount.mode & bit)


def _choose_mode(mount: FileMount, file: FileAccess | None, previous: FileMount | None) -> int:
    if file is None or (previous and file.is_guessed):
        return (previous or mount).mode
    mode = file.mode & (_READ_BITS | _EXECUTE_BITS)  # the mount is read-only
    if previous is None or file.is_chosen:
        return mode
    if bool(mode & stat.S_IXUSR) == bool(previous.mode & stat.S_IXUSR):
        return previous.mode
    readers = previous.mode & _READ_BITS
    return readers | readers >> 2 if mode & stat.S_IXUSR else readers


def _choose_owner(
    mount: FileMount, file: FileAccess | None, previous: FileMount | None, user: str
) -> FileMount:
    if mount.uid or mount.gid:
        return mount
    local = mount  # root's: a public file is then the same from every checkout
    is_private = file and not (is_public(file.mode) or is_public(mount.mode))
    if file and (is_private or (file.is_chosen and is_public(mount.mode) and file.uid + file.gid)):
        local = replace(mount, uid=str(file.uid), gid=str(file.gid))
    if file and file.is_chosen and is_private:
        is_same = previous and (previous.uid or "0", previous.gid or "0") == (local.uid, local.gid)
        if not is_same:
            return local
    elif previous and is_public(previous.mode) != is_public(mount.mode):
        previous = None  # an owner matters only while a file is private
    kept = previous and replace(mount, uid=previous.uid, gid=previous.gid)
    return choose_copy_owner(local, kept, user, is_chosen=False)


def _describe(
    settled: FileMount, file: FileAccess, previous: FileMount | None, user: str, has_mode: bool
) -> str:
    """Return why a mount needs attention, as the end of a sentence; empty: it needs none."""
    owner = f"{settled.uid or 0}:{settled.gid or 0} with mode {settled.mode:04o}"
    hint = "to change that, set `uid` and `mode` where the service mounts it"
    if has_mode:
        return ""
    is_open = bool(settled.mode & stat.S_IROTH)
    if is_open != bool(file.mode & stat.S_IROTH) and not file.is_guessed:
        readers = ", so every user of the container can read it" if is_open else ""
        return f"stays {owner} as deployed, unlike its file here{readers}; {hint}"
    ids = parse_user(user)
    if is_open or (ids and (not ids[0] or _is_readable(settled, ids))):
        return ""
    if ids:
        return f"belongs to {owner}, so user {ids[0]} may not read it; {hint}"
    if previous is None or previous.uid != settled.uid:
        return f"belongs to {owner}, so only that owner and root can read it; {hint}"
    return ""
