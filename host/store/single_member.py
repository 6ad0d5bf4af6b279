"""Rebuilds the local etcd's data as a single-member cluster, to recover from quorum loss."""

from __future__ import annotations

import shutil
from pathlib import Path

from dray.host.layout import HostLayout
from dray.host.store.database import database_file
from dray.host.store.generation import create_etcd_from_database, read_highest_generation
from dray.host.store.members import move_etcd_data_aside
from dray.host.store.program import read_recorded_etcd_minor, record_etcd_minor

__all__ = ["rebuild_as_single_member"]


def rebuild_as_single_member(layout: HostLayout, name: str, address: str) -> int:
    """Rebuild etcd's data as a single-member cluster; return the cluster's new generation.

    It is restored from the database file, like a backup. etcd's `force-new-cluster` keeps the log
    instead, but drops the last entries that a killed member had not yet marked as committed. Their
    effect is already in the database, so members that join later and replay the log would diverge
    permanently.

    Args:
        layout: The host's paths; etcd must be stopped.
        name: The etcd member's name.
        address: Its advertised IP address.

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
