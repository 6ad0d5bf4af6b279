"""Creates a cluster's next generation from an etcd database, using a temporary private etcd.

`etcdutl` detaches the database from its old cluster where it can. Otherwise dray edits the file, so
that a recovery needs only the server: distributions package the tool separately.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import secrets
import shutil
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import yaml

from dray.addresses import parse_service_urls
from dray.errors import DeadlineExceeded, FailedPrecondition, Unavailable
from dray.host.layout import HostLayout
from dray.host.store.database import (
    database_file,
    detach_from_cluster,
    has_alarm_or_downgrade,
    read_cluster_version,
)
from dray.host.store.members import move_etcd_data_aside
from dray.host.store.program import find_etcdutl, read_recorded_etcd_minor, record_etcd_minor
from dray.host.store.settings import LOOPBACK, build_etcd_command, build_etcd_options, peer_url
from dray.utils import strict_path
from dray.utils.polling import poll_blocking
from dray.utils.programs import RunningProgram, run_program, start_program, stop_program

RESTORE_TIMEOUT_S: Final = 600.0  # copies up to 2 GiB
START_TIMEOUT_S: Final = 120.0
STOP_TIMEOUT_S: Final = 60.0
POLL_INTERVAL_S: Final = 0.1


def read_highest_generation(layout: HostLayout) -> int:
    """Return the highest generation that this host's daemons have seen; 0: none."""
    generations = [0]
    for file in (
        layout.data_directory / "scheduler/scheduler.json",
        layout.node_data_directory / "identity.json",
    ):
        # A daemon that never ran here has no valid file.
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError, IndexError):
            generations.append(int(json.loads(file.read_bytes())["epoch"][0]))
    return max(generations)


def create_etcd_from_database(
    database: Path,
    layout: HostLayout,
    name: str,
    address: str,
    above: int,
    *,
    is_new_instance: bool,
) -> int:
    """Create the data of a new single-member etcd cluster; return dray's new generation in it.

    Keys keep their revisions. The generation must rise before a scheduler sees a store that may
    lack the latest changes: nodes would reject that scheduler if it had the old generation.

    Args:
        database: A copy of an etcd database, on the layout's disk; it is moved.
        layout: Staging paths with etcd's certificates and version record, and without etcd data.
        above: The result of `read_highest_generation`, which the new generation exceeds.
        is_new_instance: The database is from a backup, so its cluster may still run elsewhere.

    Raises:
        FailedPrecondition: The database is damaged or holds no cluster, or etcd does not start.
        OSError: The disk is full or broken.
    """
    target = database_file(layout.etcd_data_directory)
    layout.etcd_data_directory.mkdir(mode=0o700)
    etcdutl = find_etcdutl(read_recorded_etcd_minor(layout), read_cluster_version(database))
    # A former member's alarm would stop the new cluster's writes.
    if etcdutl and not has_alarm_or_downgrade(database):
        _restore_with_etcdutl(etcdutl, database, layout, name, address)
    else:
        for directory in (target.parent.parent, target.parent):
            directory.mkdir(mode=0o700)
        database.rename(target)
        detach_from_cluster(layout.etcd_data_directory)
    generation = _increment_generation(layout, name, address, above, is_new_instance)
    if not any(strict_path.glob(target.parent, "*.snap")):
        raise FailedPrecondition("etcd did not write a Raft snapshot of the restored data")
    return generation


def _restore_with_etcdutl(
    etcdutl: Path, database: Path, layout: HostLayout, name: str, address: str
) -> None:
    command = (
        *(str(etcdutl), "snapshot", "restore", str(database)),
        "--skip-hash-check",  # a member's database has no digest, and a backup is authenticated
        f"--data-dir={layout.etcd_data_directory}",
        f"--name={name}",
        f"--initial-cluster={name}={peer_url(address)}",
        f"--initial-advertise-peer-urls={peer_url(address)}",
        f"--initial-cluster-token={_create_cluster_token()}",
    )
    result = run_program(command, timeout_s=RESTORE_TIMEOUT_S)
    if result.status:
        reason = result.errors.strip().rpartition("\n")[2] or f"exit status {result.status}"
        raise FailedPrecondition(f"etcdutl cannot restore etcd's data: {reason}")
    database.unlink()


def _create_cluster_token() -> str:
    """Return a new token, so that members of the old cluster do not accept this one as a peer."""
    return secrets.token_hex(8)


def _increment_generation(
    layout: HostLayout, name: str, address: str, above: int, is_new_instance: bool
) -> int:
    from dray.scheduler.setup.init import forget_schedulers, increment_generation, record_instance
    from dray.scheduler.store.etcd import EtcdStore

    tls = layout.etcd_tls_files.read()

    async def update(url: str) -> int:
        store = EtcdStore([parse_service_urls(url)[0].address], tls)
        try:
            await record_instance(store, is_new=is_new_instance)
            if is_new_instance:
                await forget_schedulers(store)
            return (await increment_generation(store, above)).generation
        finally:
            await store.close()

    with _run_temporary_etcd(layout, name, address) as (url, process, log):
        for _ in poll_blocking(POLL_INTERVAL_S, START_TIMEOUT_S):
            try:
                return asyncio.run(update(url))
            except (Unavailable, DeadlineExceeded) as error:
                last_error = error
            if process.poll() is not None:
                break
        log_lines = log.read_text(errors="replace").splitlines()
        raise FailedPrecondition(
            "etcd does not start with the restored data: "
            f"{log_lines[-1] if log_lines else last_error.message}"
        ) from last_error


@contextlib.contextmanager
def _run_temporary_etcd(
    layout: HostLayout, name: str, address: str
) -> Iterator[tuple[str, RunningProgram, Path]]:
    """Start a new etcd cluster on random loopback ports; yield its URL, its process and its log."""
    client, peer = (f"https://{LOOPBACK}:{port}" for port in _find_two_free_ports())
    options = build_etcd_options(layout, name, address) | {
        "listen-client-urls": client,
        "advertise-client-urls": client,
        "listen-peer-urls": peer,
        "initial-cluster-token": _create_cluster_token(),
        # The log lacks the restored keys. After a Raft snapshot, members that join get the whole
        # database instead of the log.
        "snapshot-count": 1,
    }
    settings, log = (
        layout.manager_directory / "restore.yaml",
        layout.manager_directory / "restore.log",
    )
    command = build_etcd_command(layout, settings)
    settings.write_text(yaml.safe_dump(options))
    try:
        with log.open("wb") as out:
            process = start_program(command, stdout=out, stderr=out)
    except OSError as error:
        raise FailedPrecondition(f"cannot start etcd: {error.strerror}") from error
    try:
        yield client, process, log
    finally:
        if not stop_program(process, STOP_TIMEOUT_S):
            raise FailedPrecondition("etcd did not stop, so its data may be incomplete") from None
        settings.unlink()
        log.unlink()


def _find_two_free_ports() -> tuple[int, int]:
    with socket.socket() as one, socket.socket() as other:
        one.bind((LOOPBACK, 0))
        other.bind((LOOPBACK, 0))
        return one.getsockname()[1], other.getsockname()[1]


def rebuild_as_single_member(layout: HostLayout, name: str, address: str) -> int:
    """Rebuild etcd's data as a single-member cluster; return the cluster's new generation.

    It is restored from the database file, like a backup. etcd's `force-new-cluster` keeps the log
    instead, but drops the last entries that a killed member had not yet marked as committed. Their
    effect is already in the database, so members that join later and replay the log would diverge
    permanently.

    Args:
        layout: The host's paths; etcd must be stopped.

    Raises:
        FailedPrecondition: etcd is not installed, or the data holds no cluster.
        OSError: The disk is full or broken.
    """
    staging = HostLayout(layout.manager_directory / "alone")  # on the disk that etcd's data are on
    shutil.rmtree(staging.root, ignore_errors=True)
    try:
        staging.manager_directory.mkdir(mode=0o700, parents=True)
        for original, copy in zip(_etcd_tls_paths(layout), _etcd_tls_paths(staging), strict=True):
            shutil.copy2(original, copy)
        record_etcd_minor(staging, read_recorded_etcd_minor(layout))
        database = staging.manager_directory / "copy.db"
        shutil.copy2(database_file(layout.etcd_data_directory), database)
        generation = create_etcd_from_database(
            database, staging, name, address, read_highest_generation(layout), is_new_instance=False
        )
        move_etcd_data_aside(layout, "readdress")
        staging.etcd_data_directory.rename(layout.etcd_data_directory)
    finally:
        shutil.rmtree(staging.root, ignore_errors=True)
    return generation


def _etcd_tls_paths(layout: HostLayout) -> tuple[Path, Path, Path]:
    files = layout.etcd_tls_files
    return files.cert, files.key, files.ca
