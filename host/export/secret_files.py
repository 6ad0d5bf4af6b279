"""Keeps a former node's secrets as files that Compose can mount. Its functions block.

They are outside the projects' directories, where git or an image build could pick them up. Only
root may enter their directory, so a file's own mode matters only in the containers.
"""

from __future__ import annotations

import hashlib
import os
import stat
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

from dray.cluster.directories import is_public
from dray.compose import Loaded
from dray.errors import FailedPrecondition
from dray.host.export.core import ExportPlan
from dray.host.export.paths import find_aside_path
from dray.host.layout import HostLayout
from dray.model import FileMount, SecretSpec
from dray.utils import strict_path
from dray.utils.atomic_files import write_file

_NAME_CHARS_MAX: Final = 200
_ACCESS_BITS: Final = 0o555


@dataclass(frozen=True, slots=True)
class SecretFile:
    """A secret as a container sees it, with the owner's ids on the host."""

    content: bytes = field(repr=False)
    mode: int = 0o444
    uid: int = 0
    gid: int = 0

    def is_equivalent(self, other: SecretFile) -> bool:
        """Return whether the same users can read the same value."""
        is_same = (self.content, self.mode & _ACCESS_BITS) == (
            other.content,
            other.mode & _ACCESS_BITS,
        )
        return is_same and (is_public(self.mode) or (self.uid, self.gid) == (other.uid, other.gid))


@dataclass(frozen=True, slots=True)
class _SavedMount:
    """A service's mount, with the saved file that it needs."""

    service: str
    target: str
    path: Path
    file: SecretFile


def locate_secrets(layout: HostLayout) -> Path:
    """Return the directory of the saved secrets."""
    return layout.data_directory.with_name("dray-secrets")


def name_secret_file(project: str, key_or_target: str, service: str = "") -> str:
    """Return the relative path for a service's mount; without a service, for a secret's key."""
    name = quote(key_or_target.removeprefix("/run/secrets/"), safe="")
    name = f"{quote(service, safe='')}@{name}"
    if len(name) > _NAME_CHARS_MAX:
        name = hashlib.sha256(name.encode()).hexdigest()
    return f"{quote(project, safe='')}/{name}"


def read_secret_file(path: Path) -> SecretFile | None:
    """Return a regular file; None: there is none."""
    if not strict_path.isfile(path):
        return None
    status = path.stat()
    return SecretFile(path.read_bytes(), stat.S_IMODE(status.st_mode), status.st_uid, status.st_gid)


def save_secret_files(layout: HostLayout, files: Mapping[str, SecretFile]) -> None:
    """Write files by their names. Another value that an earlier departure has left is set aside.

    Raises:
        DrayError: The disk refuses.
    """
    root = locate_secrets(layout)
    for name, file in files.items():
        path = root / name
        try:
            for directory in (root, path.parent):
                directory.mkdir(exist_ok=True)
                directory.chmod(0o700)
            if (old := read_secret_file(path)) and old.content != file.content:
                path.rename(find_aside_path(path))
            write_file(path, file.content)
            _set_access(path, file)
        except OSError as error:
            raise FailedPrecondition(f"cannot write {path}: {error.strerror}") from error


def remove_secret_files(root: Path, paths: Iterable[Path]) -> list[str]:
    """Remove saved files and empty directories; return the projects that still have files."""
    for path in paths:
        path.unlink(missing_ok=True)
    if not strict_path.isdir(root):
        return []
    for directory in (*root.iterdir(), root):
        if strict_path.isdir(directory) and not any(directory.iterdir()):
            directory.rmdir()
    return sorted(os.listdir(root)) if strict_path.isdir(root) else []


def _set_access(path: Path, model: SecretFile) -> None:
    os.chown(path, model.uid, model.gid)
    path.chmod(model.mode & 0o777)


def add_secrets(plan: ExportPlan, loaded: Loaded, root: Path, saved: frozenset[str]) -> list[Path]:
    """Mount the saved secrets that the project's files lack; return the files that they have.

    Args:
        saved: The names of the files that `dray leave` has saved, some of which may be gone.
    """
    project, config = loaded.project.name, loaded.config
    duplicates, mounts = [], list(_list_secret_mounts(loaded))
    needed: dict[str, list[_SavedMount]] = {}
    for service, mount, target, secret in mounts:
        entry = _get_entry(config, secret.key)
        if root in Path(entry.get("file", "")).parents:  # from an earlier export
            continue
        names = (
            name_secret_file(project, mount.target, service),
            name_secret_file(project, secret.key),
        )
        name = next((name for name in names if name in saved), "")
        own, label = _read_for_compose(mount, secret, entry), f"secret {secret.key} of {service}"
        file = read_secret_file(root / name) if name else None
        if file and own and name == names[1]:  # no service had it, so it was saved without an owner
            if entry.get("file"):
                _set_access(root / name, own)
            file = replace(own, content=file.content)
        if file and own and own.is_equivalent(file):
            duplicates.append(root / name)
        elif file:
            needed.setdefault(secret.key, []).append(
                _SavedMount(service, target, root / name, file)
            )
        elif own is None:
            plan.problems.append(f"{label}: neither this host nor the project's files have it")
        elif not name:
            text = "this host had no copy, so Compose uses the project's value, which may be old"
            plan.notes.append(f"warning: {label}: {text}")
    counts = Counter(secret.key for *_, secret in mounts)
    for key, users in needed.items():
        are_alike = len(users) == counts[key] and all(u.file == users[0].file for u in users)
        _mount_saved(plan, key, users, keeps_key=are_alike and "file" in _get_entry(config, key))
    return duplicates


def _mount_saved(plan: ExportPlan, key: str, users: list[_SavedMount], *, keeps_key: bool) -> None:
    """Give a secret another file, or else each mount a new secret, which needs Compose 2."""
    declared = plan.override.setdefault("secrets", {})
    if keeps_key:
        declared[key] = {"file": str(users[0].path)}
        plan.notes.append(f"secret {key}: Compose uses the cluster's value, in {users[0].path}")
        return
    for number, user in enumerate(users, 1):
        source = f"{key}.exported-{number}"
        declared[source] = {"file": str(user.path)}
        mounts = plan.get_service_override(user.service).setdefault("secrets", [])
        mounts.append({"source": source, "target": user.target.replace("$", "$$")})
        label = f"secret {key} of {user.service}"
        plan.notes.append(f"{label}: Compose uses the cluster's value, in {user.path}")


def _list_secret_mounts(loaded: Loaded) -> Iterator[tuple[str, FileMount, str, SecretSpec]]:
    """Yield each mount with its service, and with the target as written: Compose merges by that."""
    services: Any = loaded.config["services"]
    secrets = {secret.key: secret for secret in loaded.project.secrets}
    for spec in loaded.project.services:
        written = services.get(spec.name, {}).get("secrets") or ()  # none for a `pre_start` step
        for entry, mount in zip(written, spec.task.container.secrets, strict=False):
            yield spec.name, mount, entry.get("target") or mount.target, secrets[mount.source]


def _get_entry(config: Mapping[str, Any], key: str) -> Mapping[str, Any]:
    entry: Mapping[str, Any] = config["secrets"].get(key) or {}
    return entry


def _read_for_compose(
    mount: FileMount, secret: SecretSpec, entry: Mapping[str, Any]
) -> SecretFile | None:
    """Return what Compose would give a container: it decrypts nothing, and runs no command."""
    if secret.external:
        return None
    if entry.get("file"):
        return read_secret_file(Path(entry["file"]))
    if not secret.content:
        return None
    return SecretFile(secret.content, mount.mode, *parse_owner(mount))


def parse_owner(mount: FileMount) -> tuple[int, int]:
    """Return the ids of a mount's owner. No container has started with one that is no number."""
    uid, gid = (int(n) if n.isdecimal() and int(n) < 2**31 else 0 for n in (mount.uid, mount.gid))
    return uid, gid
