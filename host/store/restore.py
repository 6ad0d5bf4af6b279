"""Restores a cluster's etcd on this host from a backup.

Everything is prepared in a staging directory and swapped in at the end. The old cluster's other
etcd members are not part of the restored one and must join again.
"""

from __future__ import annotations

import base64
import binascii
import fcntl
import json
import os
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from dray.errors import FailedPrecondition, InvalidRequest
from dray.host.layout import HostLayout
from dray.host.store.backup import MANIFEST_LENGTH_BYTES, key_files_by_name
from dray.host.store.certificate import issue_etcd_certificate, read_etcd_ca
from dray.host.store.database import database_file, read_cluster_version
from dray.host.store.encryption import BackupSecret, decrypt_chunks
from dray.host.store.generation import create_etcd_from_database, read_highest_generation
from dray.host.store.members import rename_with_numeric_suffix
from dray.host.store.program import choose_etcd_minor, record_etcd_minor
from dray.host.store.settings import render_etcd_settings
from dray.utils import strict_path
from dray.utils.atomic_files import write_file

SNAPSHOT_DIGEST_BYTES: Final = 32  # follows the database; verified when the backup was made


@dataclass(frozen=True, slots=True)
class RestoreResult:
    """The result of a restore.

    Attributes:
        backup_created_unix_s: When the backup was made.
        generation: The cluster's new generation.
        previous_data_directory: The directory with the host's previous keys and data; None if it
            had none.
    """

    backup_created_unix_s: float
    generation: int
    previous_data_directory: Path | None


def restore_backup(
    file: Path,
    secret: BackupSecret,
    layout: HostLayout,
    *,
    name: str,
    address: str,
    now_unix_s: float,
) -> RestoreResult:
    """Write keys, certificate, settings and data of this host's etcd from a backup.

    It becomes the only server of its cluster, with the next generation: nodes follow it whatever
    they have seen since the backup. Its daemons are not started.

    Args:
        secret: Opens it: the passphrase, or keys.
        name: The host's etcd member name.

    Raises:
        InvalidRequest: The file is no backup, is damaged, or was encrypted with another secret.
        FailedPrecondition: etcd runs here, or is not installed.
        OSError: The disk is full, or the file cannot be read.
    """
    _check_etcd_stopped(layout)
    manager_directory = (
        layout.manager_directory.resolve()
    )  # it may be a link to another disk, and stays there
    is_mount = manager_directory.is_mount()  # then its siblings are on another disk
    replaced = (
        manager_directory / "before-restore"
        if is_mount
        else manager_directory.with_name("manager.before-restore")
    )
    staging = HostLayout(
        manager_directory / "restore" if is_mount else manager_directory.with_name("restore")
    )
    shutil.rmtree(staging.root, ignore_errors=True)
    try:
        staging.manager_directory.mkdir(mode=0o700, parents=True)
        snapshot = staging.manager_directory / "snapshot.db"
        made_unix_s = _extract_backup(file, secret, staging, snapshot)
        issue_etcd_certificate(staging, read_etcd_ca(staging), address, now_unix_s)
        record_etcd_minor(staging, choose_etcd_minor(read_cluster_version(snapshot)))
        generation = create_etcd_from_database(
            snapshot, staging, name, address, read_highest_generation(layout), is_new_instance=True
        )
        has_old = strict_path.exists(manager_directory)
        if has_old:
            rename_with_numeric_suffix(replaced)
        if is_mount:
            _swap_mount_contents(manager_directory, staging, replaced)
        else:
            if has_old:
                manager_directory.rename(replaced)
            staging.manager_directory.rename(manager_directory)
        older = replaced / layout.backup_directory.name
        if strict_path.exists(older):  # one of them may be wanted next
            older.rename(layout.backup_directory)
    finally:
        shutil.rmtree(staging.root, ignore_errors=True)
    layout.settings_directory.mkdir(parents=True, exist_ok=True)
    write_file(
        layout.etcd_settings_file, render_etcd_settings(layout, name, address).encode(), 0o644
    )
    return RestoreResult(made_unix_s, generation, replaced if has_old else None)


def _swap_mount_contents(mount_point: Path, staging: HostLayout, replaced: Path) -> None:
    """Swap the contents of a mount point, which cannot be renamed itself."""
    replaced_earlier = strict_path.glob(mount_point, f"{replaced.name}-*")
    kept_paths = {staging.root, mount_point / "lost+found", *replaced_earlier}
    old = [path for path in mount_point.iterdir() if path not in kept_paths]
    replaced.mkdir(mode=0o700)
    for path in old:
        path.rename(replaced / path.name)
    for path in list(staging.manager_directory.iterdir()):
        path.rename(mount_point / path.name)


def _check_etcd_stopped(layout: HostLayout) -> None:
    """Refuse if etcd has its data open: it locks this file."""
    try:
        database = os.open(database_file(layout.etcd_data_directory), os.O_RDWR | os.O_CLOEXEC)
    except FileNotFoundError:
        return
    try:
        fcntl.flock(database, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise FailedPrecondition(
            "etcd is running on this host",
            hint="stop the schedulers and etcd on all hosts first",
        ) from None
    finally:
        os.close(database)


def _extract_backup(file: Path, secret: BackupSecret, layout: HostLayout, snapshot: Path) -> float:
    """Write a backup's keys and etcd database; return when it was made."""
    with file.open("rb") as encrypted:
        chunks = decrypt_chunks(encrypted, secret, str(file))
        first = next(chunks)
        end = MANIFEST_LENGTH_BYTES + int.from_bytes(first[:MANIFEST_LENGTH_BYTES], "big")
        made_unix_s, keys = _read_manifest(first[MANIFEST_LENGTH_BYTES:end], file)
        for name, path in key_files_by_name(layout).items():
            if name not in keys:
                raise InvalidRequest(f"{file} lacks {name}")
            write_file(path, keys[name])
        _write_snapshot(snapshot, first[end:], chunks)
    return made_unix_s


def _read_manifest(text: bytes, file: Path) -> tuple[float, dict[str, bytes]]:
    try:
        manifest: Any = json.loads(text)
        keys = {name: base64.b64decode(key) for name, key in manifest["keys"].items()}
        return float(manifest["made_unix_s"]), keys
    except (ValueError, KeyError, TypeError, AttributeError, binascii.Error) as error:
        raise InvalidRequest(f"{file} was made by a newer release of dray") from error


def _write_snapshot(path: Path, first: bytes, rest: Iterator[bytes]) -> None:
    descriptor = os.open(path, os.O_CREAT | os.O_WRONLY | os.O_EXCL | os.O_CLOEXEC, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        file.write(first)
        file.writelines(rest)
        file.truncate(max(0, file.tell() - SNAPSHOT_DIGEST_BYTES))
