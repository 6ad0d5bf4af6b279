"""Writes a cluster backup: one encrypted file with an etcd snapshot and the manager's keys.

4 bytes: length of the manifest | manifest (JSON) | etcd's snapshot
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import datetime
import json
import os
import re
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, Final

from dray.addresses import parse_service_urls
from dray.errors import FailedPrecondition, InvalidRequest
from dray.host.layout import HostLayout
from dray.host.store.encryption import BackupSecret, EncryptingWriter
from dray.host.store.settings import LOOPBACK, client_url
from dray.machine.disk_space import free_bytes_min
from dray.scheduler.store.core import sealing
from dray.scheduler.store.etcd import snapshot as etcd

MANIFEST_LENGTH_BYTES: Final = 4
PASSPHRASE_LENGTH_MIN: Final = 8
PARTIAL_BACKUP_MAX_AGE_S: Final = 3600.0  # a backup in progress is written to continuously
_BACKUP_NAME_PATTERN: Final = re.compile(r"dray-\d{8}T\d{6}Z\.backup")


def key_files_by_name(layout: HostLayout) -> dict[str, Path]:
    """Return the manager's keys that a backup holds, by their names in it."""
    paths = (layout.secrets_key_file, layout.etcd_tls_files.ca, layout.etcd_ca_key_file)
    return {path.name: path for path in paths}


def write_backup(
    file: Path, secret: BackupSecret, layout: HostLayout, now_unix_s: float, *, urls: str = ""
) -> None:
    """Write a backup of the cluster, replacing any file of the same name.

    Args:
        file: The destination; only its owner may read it.
        secret: The passphrase, which is stored nowhere, or the keys to encrypt with.
        layout: The paths of this host, a manager.
        urls: etcd's client URLs; empty for the local member.

    Raises:
        InvalidRequest: The passphrase is too short.
        FailedPrecondition: This host is not a manager, or etcd would run short of disk space.
        Unavailable: etcd does not respond, or the snapshot was interrupted.
        OSError: The file cannot be written. An existing one is kept.
    """
    if isinstance(secret, str) and len(secret) < PASSPHRASE_LENGTH_MIN:
        raise InvalidRequest(f"a passphrase needs at least {PASSPHRASE_LENGTH_MIN} characters")
    manifest = _build_manifest(layout, now_unix_s)
    _check_free_space(file.absolute().parent, layout)
    tls = layout.etcd_tls_files.read()
    addresses = [url.address for url in parse_service_urls(urls or client_url(LOOPBACK))]
    with _open_atomic_file(file) as out:
        writer = EncryptingWriter(out, secret)

        def write(part: bytes) -> None:
            """Write and sync a chunk; one large sync at the end would stall etcd's own writes."""
            writer.write(part)
            os.fdatasync(out.fileno())

        writer.write(len(manifest).to_bytes(MANIFEST_LENGTH_BYTES, "big") + manifest)
        asyncio.run(etcd.save_snapshot(addresses, tls, write))
        writer.finish()


def _check_free_space(target: Path, layout: HostLayout) -> None:
    """Refuse a backup that would use the disk space that etcd needs."""
    try:
        database = (layout.etcd_data_directory / "member/snap/db").stat()
        is_etcd_disk = target.stat().st_dev == database.st_dev
    except OSError:  # the write will report the error
        return
    disk = os.statvfs(target)
    left_bytes = disk.f_bavail * disk.f_frsize - database.st_size
    if is_etcd_disk and left_bytes < free_bytes_min(disk.f_blocks * disk.f_frsize):
        raise FailedPrecondition(
            f"the disk of {target} has no space for a backup of {database.st_size // 1024**2} MiB",
            hint="free some space, or save to another disk",
        )


def _build_manifest(layout: HostLayout, now_unix_s: float) -> bytes:
    try:
        keys = {name: path.read_bytes() for name, path in key_files_by_name(layout).items()}
    except OSError as error:
        raise FailedPrecondition(
            f"cannot read {error.filename}: {error.strerror}",
            hint="run it as root on a manager; back up an external etcd with `etcdctl "
            "snapshot save`",
        ) from error
    encoded = {name: base64.b64encode(key).decode() for name, key in keys.items()}
    return json.dumps({"made_unix_s": now_unix_s, "keys": encoded}).encode()


@contextlib.contextmanager
def _open_atomic_file(path: Path) -> Iterator[BinaryIO]:
    """Yield a temporary file that replaces `path` once it is complete and synced."""
    descriptor, partial = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.absolute().parent)
    try:
        with os.fdopen(descriptor, "wb") as file:
            yield file
            file.flush()
            os.fsync(descriptor)
        os.replace(partial, path)
    except BaseException:
        os.unlink(partial)
        raise
    directory = os.open(path.absolute().parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)


def remove_partial_backups(directory: Path, now_unix_s: float) -> None:
    """Remove the temporary files that killed backups left in a directory."""
    for path in directory.iterdir():
        name, _, _ = path.name.removeprefix(".").rpartition(".")
        if path.name.startswith(".") and _BACKUP_NAME_PATTERN.fullmatch(name):
            with contextlib.suppress(FileNotFoundError):
                if now_unix_s - path.stat().st_mtime > PARTIAL_BACKUP_MAX_AGE_S:
                    path.unlink()


def backup_file_name(now_unix_s: float) -> str:
    """Return a timestamped backup file name; names sort by age."""
    return f"{datetime.datetime.fromtimestamp(now_unix_s, datetime.UTC):dray-%Y%m%dT%H%M%SZ}.backup"


def prune_backups(directory: Path, keep: int = 7, latest: Path | None = None) -> tuple[Path, ...]:
    """Remove and return a directory's oldest backups; files with other names are kept.

    Args:
        keep: How many newest ones stay, at least 1.
        latest: The backup that was just made. Those with a later date are counted separately:
            either their clock or the current one is wrong, and neither may displace the other.
    """
    assert keep >= 1, keep
    backups = sorted(
        path for path in directory.iterdir() if _BACKUP_NAME_PATTERN.fullmatch(path.name)
    )
    later = [path for path in backups if latest is not None and path.name > latest.name]
    removed = (*backups[: len(backups) - len(later)][:-keep], *later[:-keep])
    for path in removed:
        path.unlink(missing_ok=True)
    return removed


def read_key_file(path: Path) -> dict[int, bytes]:
    """Return a file's keys by number, the current encryption key first.

    Raises:
        FailedPrecondition: It cannot be read, or holds something else.
    """
    return {sealing.key_number(key): key for key in sealing.split_keys(sealing.read_keys(path))}
