"""Recognizes services whose data directory only one server may use at a time.

A writable volume alone does not tell: replicas of a web application share their uploads.
"""

from __future__ import annotations

import posixpath
from typing import Final

from dray.model import ContainerSpec, MountKind

__all__ = ["has_database_files"]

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
    image = container.image.reference.partition("@")[0].rpartition("/")[2].partition(":")[0]
    directories = _DATA_DIRECTORIES | {"/data"} if image in _CACHE_IMAGES else _DATA_DIRECTORIES
    mounts = [m for m in container.mounts if posixpath.normpath(m.target) in directories]
    if not mounts:
        return image in _DATABASE_IMAGES
    return any(m.kind is not MountKind.TMPFS and not m.read_only for m in mounts)
