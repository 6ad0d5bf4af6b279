"""Recognizes services whose data directory only one server may use at a time.

A writable volume alone does not tell: replicas of a web application share their uploads.
"""

from __future__ import annotations

import posixpath
from typing import Final

from dray.model import ContainerSpec, Mount, MountKind

__all__ = ["find_database_mounts", "has_database_files"]

_DATA_DIRECTORIES: Final = frozenset(
    {
        "/bitnami/mariadb",
        "/bitnami/mongodb",
        "/bitnami/mysql",
        "/bitnami/mysql/data",
        "/bitnami/postgresql",
        "/bitnami/redis/data",
        "/data/db",
        "/usr/share/elasticsearch/data",
        "/usr/share/opensearch/data",
        "/var/lib/clickhouse",
        "/var/lib/etcd",
        "/var/lib/mysql",
        "/var/lib/postgresql",
        "/var/lib/postgresql/data",
        "/var/lib/rabbitmq",
        "/var/lib/redis",
        "/var/opt/mssql",
    }
)
# These declare a `VOLUME`, so they have data without any mount.
_DATABASE_IMAGES: Final = frozenset({"mariadb", "mongo", "mysql", "postgis", "postgres"})
# These are often caches: their data counts only if the file mounts it.
_CACHE_IMAGES: Final = frozenset({"redis", "valkey"})


def has_database_files(container: ContainerSpec) -> bool:
    """Return whether a container is known to write a database's files, by its image or a mount."""
    mounts = _find_data_directory_mounts(container)
    if not mounts:
        return _get_image_name(container) in _DATABASE_IMAGES
    return any(m.kind is not MountKind.TMPFS and not m.read_only for m in mounts)


def find_database_mounts(container: ContainerSpec) -> list[Mount]:
    """Return the named volumes and bind mounts that a known database writes its files to."""
    mounts = _find_data_directory_mounts(container)
    if not mounts and _get_image_name(container) in _DATABASE_IMAGES:
        moved = next((v.value for v in container.environment if v.name == "PGDATA"), None)
        mounts = [m for m in container.mounts if f"{moved}/".startswith(f"{m.target.rstrip('/')}/")]
    kinds = (MountKind.VOLUME, MountKind.BIND)
    return [m for m in mounts if m.kind in kinds and m.source and not m.read_only]


def _get_image_name(container: ContainerSpec) -> str:
    return container.image.reference.partition("@")[0].rpartition("/")[2].partition(":")[0]


def _find_data_directory_mounts(container: ContainerSpec) -> list[Mount]:
    is_cache = _get_image_name(container) in _CACHE_IMAGES
    directories = _DATA_DIRECTORIES | {"/data"} if is_cache else _DATA_DIRECTORIES
    return [m for m in container.mounts if posixpath.normpath(m.target) in directories]
