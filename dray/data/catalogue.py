"""Lists the databases and stores, network file systems and disposable paths that dray knows.

The client, the scheduler and the nodes all use these lists. A match is a guess: it may make dray
wait or warn, but neither a match nor its absence is a reason to delete anything.
"""

from __future__ import annotations

import posixpath
import re
from dataclasses import dataclass
from typing import Final

# ---- databases and stores ------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Store:
    """A database, broker or other program with its own files. Forks share an entry.

    Attributes:
        name: What messages and the API call it.
        images: The last part of the repository of each image that runs its server by default.
        volume_images: Those images that declare a `VOLUME`, and so have data without any mount.
        standalone_images: Those images that join no cluster unless an option tells them to.
        programs: The names of its server's executables.
        directories: Where its images keep the data.
        markers: Files or directories that show that their whole parent directory is its data.
        entries: Files or directories that are its data, but may lie among unrelated files.
        hints: Files that its directory has, but that other programs write too.
        is_cache: It usually holds only what can be computed again.
        runs_in_directory: The working directory of its server is its data directory.
        ports: The default TCP ports of its server, unless other programs commonly use them.
    """

    name: str
    images: tuple[str, ...] = ()
    volume_images: tuple[str, ...] = ()
    standalone_images: tuple[str, ...] = ()
    programs: tuple[str, ...] = ()
    directories: tuple[str, ...] = ()
    markers: tuple[str, ...] = ()
    entries: tuple[str, ...] = ()
    hints: tuple[str, ...] = ()
    is_cache: bool = False
    runs_in_directory: bool = False
    ports: tuple[int, ...] = ()


POSTGRESQL: Final = Store(
    "PostgreSQL",
    ports=(5432,),
    images=("pgvector", "postgis", "postgres", "postgresql", "timescaledb", "timescaledb-ha"),
    volume_images=("pgvector", "postgis", "postgres", "timescaledb"),
    standalone_images=("postgres",),
    programs=("patroni", "postgres", "postmaster"),
    directories=(
        "/bitnami/postgresql",
        "/bitnami/postgresql/data",
        "/var/lib/pgsql/data",
        "/var/lib/postgresql",
        "/var/lib/postgresql/data",
    ),
    markers=("PG_VERSION", "postmaster.opts"),  # each start writes the second
    runs_in_directory=True,
)
REDIS: Final = Store(
    "Redis",
    ports=(6379,),
    # Current images declare no `VOLUME`, so without a mount the dump is in the container.
    images=("redis", "valkey"),
    standalone_images=("redis", "valkey"),
    programs=("redis-server", "valkey-server"),
    directories=("/bitnami/redis/data", "/var/lib/redis"),
    markers=("appendonly.aof.manifest",),
    entries=("dump.rdb", "appendonly.aof", "appendonlydir"),
    is_cache=True,
    runs_in_directory=True,
)
SQLITE: Final = Store("SQLite")
_BOLTDB: Final = Store("BoltDB")
_LEVELDB: Final = Store("LevelDB")  # RocksDB and Pebble name their files in the same way
STORES: Final = (
    POSTGRESQL,
    Store(
        "MySQL",
        ports=(3306,),
        images=("mariadb", "mysql", "percona", "percona-server"),
        volume_images=("mariadb", "mysql", "percona", "percona-server"),
        standalone_images=("mariadb", "mysql"),
        programs=("mariadbd", "mariadbd-safe", "mysqld", "mysqld_safe"),
        directories=("/bitnami/mariadb", "/bitnami/mysql", "/bitnami/mysql/data", "/var/lib/mysql"),
        markers=("ibdata1", "aria_log_control", "mysql.ibd"),
        runs_in_directory=True,
    ),
    Store(
        "MongoDB",
        ports=(27017,),
        images=("mongo", "mongodb"),
        volume_images=("mongo",),
        standalone_images=("mongo",),
        programs=("mongod",),
        directories=("/bitnami/mongodb", "/data/db"),
        markers=("WiredTiger", "WiredTiger.turtle"),
    ),
    REDIS,
    Store(
        "SQL Server",
        ports=(1433,),
        programs=("sqlservr",),
        directories=("/var/opt/mssql",),
        markers=("master.mdf",),
    ),
    Store(
        "RabbitMQ",
        ports=(5672,),
        images=("rabbitmq",),
        volume_images=("rabbitmq",),
        programs=("rabbitmq-server",),
        directories=("/var/lib/rabbitmq",),
        entries=("mnesia",),
        hints=(".erlang.cookie",),
    ),
    Store(
        "Elasticsearch",
        ports=(9200,),
        images=("elasticsearch", "opensearch"),
        programs=("elasticsearch", "opensearch"),
        directories=("/usr/share/elasticsearch/data", "/usr/share/opensearch/data"),
        markers=("node.lock",),
    ),
    Store(
        "ClickHouse",
        images=("clickhouse", "clickhouse-server"),
        volume_images=("clickhouse", "clickhouse-server"),
        programs=("clickhouse-server",),
        directories=("/var/lib/clickhouse",),
        markers=("format_schemas",),
    ),
    Store(
        "etcd", ports=(2379,), images=("etcd",), programs=("etcd",), directories=("/var/lib/etcd",)
    ),
    Store("CouchDB", ports=(5984,), markers=("_dbs.couch",)),
    Store("InfluxDB", markers=("influxd.bolt",)),
    Store("Kafka", ports=(9092,), markers=("recovery-point-offset-checkpoint",)),
    Store("MinIO", markers=(".minio.sys",)),
    Store("Prometheus", markers=("queries.active",)),
    Store("Raft", markers=("raft.db",)),  # of Consul, Nomad and Vault
    Store("Memcached", is_cache=True, ports=(11211,)),
    Store("Mosquitto", ports=(1883,)),
    Store("NATS", ports=(4222,)),
    SQLITE,
    _BOLTDB,
    _LEVELDB,
)
STORE_BY_NAME: Final = {store.name: store for store in STORES}
STORE_BY_IMAGE: Final = {image: store for store in STORES for image in store.images}
STORE_BY_PROGRAM: Final = {program: store for store in STORES for program in store.programs}
STORE_PORTS: Final = frozenset(port for store in STORES for port in store.ports)
STORE_BY_FILE: Final = {name: s for s in STORES for name in (*s.markers, *s.entries)}

FILE_HEAD_BYTES: Final = 20  # what `identify_file_head` needs
SQLITE_JOURNAL_SUFFIXES: Final = ("-wal", "-shm", "-journal")
_SQLITE_MAGIC: Final = b"SQLite format 3\0"
_BOLTDB_MAGIC: Final = b"\xed\xda\x0c\xed"  # from byte 16 on
_LEVELDB_MARKER: Final = re.compile(r"MANIFEST-\d{6}")
_TRAEFIK_CERTIFICATES: Final = "acme.json"
_DIRECTORY_MARKERS: Final = frozenset(name for s in STORES for name in (*s.markers, *s.hints))
_DATA_DIRECTORIES: Final = frozenset(path for store in STORES for path in store.directories)
# With a version since PostgreSQL 18; in the user's home directory with TimescaleDB and Spilo.
_POSTGRES_DIRECTORY: Final = re.compile(
    r"/var/lib/postgresql/[0-9.]+(?:/(?:data|docker|main))?|.*/postgres/pgdata(?:/data)?"
)


def identify_file_name(name: str) -> Store | None:
    """Return the store that keeps a file or directory of this name in its data directory."""
    return _LEVELDB if _LEVELDB_MARKER.fullmatch(name) else STORE_BY_FILE.get(name)


def identify_file_head(head: bytes) -> Store | None:
    """Return the store whose single-file databases begin with these bytes."""
    if head.startswith(_SQLITE_MAGIC):
        return SQLITE
    return _BOLTDB if head[16:20] == _BOLTDB_MAGIC else None


def is_directory_marker(name: str) -> bool:
    """Return whether a directory with an entry of this name may belong to a store as a whole."""
    return name in _DIRECTORY_MARKERS or bool(_LEVELDB_MARKER.fullmatch(name))


def is_data_file(name: str, head: bytes) -> bool:
    """Return whether a file with this name and beginning looks like a program's own data."""
    has_known_name = name in REDIS.entries or name == _TRAEFIK_CERTIFICATES
    return bool(head) and (has_known_name or identify_file_head(head) is not None)


def is_data_directory(path: str, image_name: str) -> bool:
    """Return whether a database server keeps its files at this path of a container by default."""
    path = posixpath.normpath(path)
    if path == "/data":  # too common to mean anything in other images
        return image_name in REDIS.images
    return path in _DATA_DIRECTORIES or bool(_POSTGRES_DIRECTORY.fullmatch(path))


# ---- network file systems ------------------------------------------------------------------------

# The source of such a mount identifies the data, whichever host mounts it.
NETWORK_FILE_SYSTEMS: Final = frozenset(
    {
        "ceph",
        "cifs",
        "fuse.glusterfs",
        "fuse.juicefs",
        "fuse.sshfs",
        "lustre",
        "nfs",
        "nfs4",
        "smb3",
    }
)

# ---- caches, logs and temporary files ------------------------------------------------------------

_DISPOSABLE_TREE: Final = re.compile(
    r"/(?:dev|run|tmp|var/(?:cache|lock|log|run|tmp|lib/(?:apt|dnf|nginx|rpm|varnish|yum)))/"
)
# Everything below a directory with one of these names can be built or downloaded again.
_DISPOSABLE_NAMES: Final = frozenset(
    {
        ".cache", ".gradle", ".m2", ".mypy_cache", ".next", ".npm", ".nuxt", ".pki", ".venv",
        "__pycache__", "cache", "caches", "node_modules", "temp", "tmp",
    }
)  # fmt: skip
_LOG_DIRECTORY: Final = re.compile(r"^/var/log/|^(?!.*kafka).*/logs?/?$")
# Kafka and ZooKeeper call their data logs, and default to /tmp. BIND keeps zones in /var/cache.
_MISLEADING_PATH: Final = re.compile(
    r"/(?:tmp/(?:kafka|kraft|zookeeper)|var/cache/bind/|var/lib/zookeeper/)"
)
_MISLEADING_PARENTS: Final = ("/tmp", "/var/cache")  # noqa: S108  (paths in containers)
_CACHE_FILE: Final = re.compile(r"(?i)(?:^|[._-])cache(?:[._-]|$)")
_DISPOSABLE_FILE: Final = re.compile(
    r".*\.(?:cache|lock|log(?:\.\d+)?(?:\.gz)?|pid|pyc|swp|tmp)|\.\w+_history|\.wget-hsts"
)


def is_log_directory(path: str) -> bool:
    """Return whether a container's directory is named like one for log files."""
    return bool(_LOG_DIRECTORY.search(path))


def is_disposable_path(path: str, image_name: str = "") -> bool:
    """Return whether a container's directory is known to hold only caches, logs or temporary files.

    With the container's spec at hand, use `databases.is_disposable`, which also reads its options.
    """
    path = posixpath.normpath(path)
    if _MISLEADING_PATH.match(f"{path}/"):
        return False
    if image_name in REDIS.images and is_data_directory(path, image_name):
        return True
    has_disposable_name = not _DISPOSABLE_NAMES.isdisjoint(path.lower().split("/"))
    return has_disposable_name or is_log_directory(path) or bool(_DISPOSABLE_TREE.match(f"{path}/"))


def may_have_data_below(path: str) -> bool:
    """Return whether a search of a container for databases has to enter a directory."""
    return path in _MISLEADING_PARENTS or not is_disposable_path(path)


def is_cache_file(name: str, *, is_persistent: bool) -> bool:
    """Return whether a database's file is only a cache.

    Args:
        is_persistent: The container asks Redis to keep its data. Redis also writes a dump unasked.
    """
    return bool(_CACHE_FILE.search(name)) or (name == "dump.rdb" and not is_persistent)


def is_disposable_file(name: str) -> bool:
    """Return whether a file in any directory is named like a log, a cache or a temporary file."""
    return bool(_DISPOSABLE_FILE.fullmatch(name))
