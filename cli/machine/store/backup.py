"""Saves a cluster into one sealed file: what etcd holds, and the keys that open it.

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
from dray.cli.daemons import load_part
from dray.cli.machine.layout import Layout
from dray.cli.machine.store.sealed import Sealed, Secret
from dray.cli.machine.store.settings import LOOPBACK, client_url
from dray.disk_space import free_bytes_min
from dray.errors import FailedPrecondition, InvalidRequest

__all__ = ["LENGTH_BYTES", "backup", "backup_name", "keep_backups", "key_files", "remove_broken"]

LENGTH_BYTES: Final = 4
PASSPHRASE_LENGTH_MIN: Final = 8
BROKEN_AFTER_S: Final = 3600.0  # a backup that is being made is written to all the time
_NAME: Final = re.compile(r"dray-\d{8}T\d{6}Z\.backup")


def key_files(layout: Layout) -> dict[str, Path]:
    """Return the manager's keys that a backup holds, by their names in it."""
    paths = (layout.secrets_key, layout.store_identity.ca, layout.store_authority_key)
    return {path.name: path for path in paths}


def backup(
    file: Path, secret: Secret, layout: Layout, now_unix_s: float, *, urls: str = ""
) -> None:
    """Write a backup of the whole cluster, in place of a file of the same name.

    Args:
        file: The file; only its owner may read it.
        secret: Opens it: a passphrase, which is stored nowhere, or keys.
        layout: Paths of this machine, a manager.
        now_unix_s: Wall clock.
        urls: Client URLs of etcd; empty: this machine's.

    Raises:
        InvalidRequest: The passphrase is too short.
        FailedPrecondition: This machine is no manager, or etcd would lack room.
        Unavailable: etcd does not answer, or broke off.
        OSError: The file cannot be written. An older one stays.
    """
    if isinstance(secret, str) and len(secret) < PASSPHRASE_LENGTH_MIN:
        raise InvalidRequest(f"a passphrase needs at least {PASSPHRASE_LENGTH_MIN} characters")
    manifest = _manifest(layout, now_unix_s)
    _check_room(file.absolute().parent, layout)
    tls = layout.store_identity.read()
    addresses = [url.address for url in parse_service_urls(urls or client_url(LOOPBACK))]
    etcd = load_part("dray.scheduler.store.etcd.snapshot", "scheduler")
    with _replacing(file) as out:
        sealed = Sealed(out, secret)

        def write(part: bytes) -> None:
            """Add a part, and wait for the disk: etcd's own writes would wait for all at once."""
            sealed.write(part)
            os.fdatasync(out.fileno())

        sealed.write(len(manifest).to_bytes(LENGTH_BYTES, "big") + manifest)
        asyncio.run(etcd.save_snapshot(addresses, tls, write))
        sealed.finish()


def _check_room(folder: Path, layout: Layout) -> None:
    """Refuse a backup that would take the room that etcd needs on the same disk."""
    try:
        database = (layout.store_data / "member/snap/db").stat()
        is_same = folder.stat().st_dev == database.st_dev
    except OSError:  # whoever writes there says what is wrong
        return
    disk = os.statvfs(folder)
    left_bytes = disk.f_bavail * disk.f_frsize - database.st_size
    if is_same and left_bytes < free_bytes_min(disk.f_blocks * disk.f_frsize):
        raise FailedPrecondition(
            f"the disk of {folder} has no space for a backup of {database.st_size // 1024**2} MiB",
            hint="free some space, or save to another disk",
        )


def _manifest(layout: Layout, now_unix_s: float) -> bytes:
    try:
        keys = {name: path.read_bytes() for name, path in key_files(layout).items()}
    except OSError as error:
        raise FailedPrecondition(
            f"cannot read {error.filename}: {error.strerror}",
            hint="run it as root on a manager; back up an etcd of your own with `etcdctl "
            "snapshot save`",
        ) from error
    encoded = {name: base64.b64encode(key).decode() for name, key in keys.items()}
    return json.dumps({"made_unix_s": now_unix_s, "keys": encoded}).encode()


@contextlib.contextmanager
def _replacing(path: Path) -> Iterator[BinaryIO]:
    """Yield a new file that takes another one's place once it is whole and on the disk."""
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
    folder = os.open(path.absolute().parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(folder)
    finally:
        os.close(folder)


def remove_broken(folder: Path, now_unix_s: float) -> None:
    """Remove what is left in a folder of backups that were killed while they were made."""
    for path in folder.iterdir():
        name, _, _ = path.name.removeprefix(".").rpartition(".")
        if path.name.startswith(".") and _NAME.fullmatch(name):
            with contextlib.suppress(FileNotFoundError):
                if now_unix_s - path.stat().st_mtime > BROKEN_AFTER_S:
                    path.unlink()


def backup_name(now_unix_s: float) -> str:
    """Return the name of a backup in a folder of backups; names sort by age."""
    return f"{datetime.datetime.fromtimestamp(now_unix_s, datetime.UTC):dray-%Y%m%dT%H%M%SZ}.backup"


def keep_backups(folder: Path, keep: int = 7, latest: Path | None = None) -> tuple[Path, ...]:
    """Remove the oldest backups of a folder, and return them; files of other names stay.

    Args:
        folder: The folder.
        keep: How many newest ones stay, at least 1.
        latest: The backup that was just made. Those with a later date are counted separately:
            either their clock or the current one is wrong, and neither may displace the other.
    """
    assert keep >= 1, keep
    found = sorted(path for path in folder.iterdir() if _NAME.fullmatch(path.name))
    later = [path for path in found if latest is not None and path.name > latest.name]
    removed = (*found[: len(found) - len(later)][:-keep], *later[:-keep])
    for path in removed:
        path.unlink(missing_ok=True)
    return removed
