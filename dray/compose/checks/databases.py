"""Recognizes a container's program, and data directories that only one server may use at a time.

A writable volume alone does not tell: replicas of a web application share their uploads.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterator
from itertools import takewhile
from typing import Final

from dray.model import ContainerSpec, Mount, MountKind

_IMAGE_SERVER: Final = "database server"
_DATA_DIRECTORIES: Final = frozenset(
    {
        "/bitnami/mariadb",
        "/bitnami/mongodb",
        "/bitnami/mysql",
        "/bitnami/mysql/data",
        "/bitnami/postgresql",
        "/bitnami/redis/data",
        "/bitnami/postgresql/data",
        "/data/db",
        "/usr/share/elasticsearch/data",
        "/usr/share/opensearch/data",
        "/var/lib/clickhouse",
        "/var/lib/etcd",
        "/var/lib/mysql",
        "/var/lib/pgsql/data",
        "/var/lib/postgresql",
        "/var/lib/postgresql/data",
        "/var/lib/rabbitmq",
        "/var/lib/redis",
        "/var/opt/mssql",
    }
)
# With a version since PostgreSQL 18; in the user's home directory with TimescaleDB and Spilo.
_POSTGRES_DIRECTORY: Final = re.compile(
    r"/var/lib/postgresql/[0-9.]+(?:/(?:data|docker|main))?|.*/postgres/pgdata(?:/data)?"
)
_DIRECTORY_OPTION: Final = re.compile(
    r"(?:^| )(?:-D ?|(?:--(?:datadir|data-dir|dbpath|dir)|data_directory)[= ])(/[\w./-]+)(?: |$)"
)
# These declare a `VOLUME`, so they have data without any mount.
_DATABASE_IMAGES: Final = frozenset({"mariadb", "mongo", "mysql", "postgis", "postgres"})
# These are often caches: their data counts only if the file mounts it.
_CACHE_IMAGES: Final = frozenset({"redis", "valkey"})
_SERVER_IMAGES: Final = frozenset(
    {
        *_DATABASE_IMAGES,
        *_CACHE_IMAGES,
        *("clickhouse-server", "elasticsearch", "etcd", "mongodb", "opensearch", "percona"),
        *("percona-server", "pgvector", "postgresql", "rabbitmq", "timescaledb"),
        "timescaledb-ha",
    }
)
# Forks share a name, as they share their files.
_SERVER_PROGRAMS: Final = {
    **dict.fromkeys(("patroni", "postgres", "postmaster"), "PostgreSQL"),
    **dict.fromkeys(("mariadbd", "mariadbd-safe", "mysqld", "mysqld_safe"), "MySQL"),
    **dict.fromkeys(("elasticsearch", "opensearch"), "Elasticsearch"),
    **dict.fromkeys(("redis-server", "valkey-server"), "Redis"),
    "clickhouse-server": "ClickHouse",
    "etcd": "etcd",
    "mongod": "MongoDB",
    "rabbitmq-server": "RabbitMQ",
    "sqlservr": "SQL Server",
}
_ENGINE_BY_IMAGE: Final = {
    **dict.fromkeys(("mariadb", "mysql", "percona", "percona-server"), "MySQL"),
    **dict.fromkeys(_CACHE_IMAGES, "Redis"),
    "mongo": "MongoDB",
}
_NO_SERVER_OPTIONS: Final = frozenset({"--help", "--sentinel", "--version", "-V"})
_COMMAND_SEPARATOR: Final = re.compile(r"[;&|\n]")
_SUBCOMMAND: Final = re.compile(r"[a-z][a-z_-]*|\S+\.(?:jar|js|php|py|rb)")
# The words that may come before a command's program: shells, wrappers and variables.
_LAUNCHER: Final = re.compile(
    r"(?:(?:\S*/)?(?:(?:ba|a|da)?sh(?: -\w+)*|exec|env|tini|dumb-init|--|\S*entrypoint\S*"
    r"|python3?|(?:gosu|su-exec) \S+) |\w+=\S* )*"
)


def has_database_files(container: ContainerSpec) -> bool:
    """Return whether a container is known to write a database's files, by its image or a mount."""
    mounts = _find_data_directory_mounts(container)
    if not mounts:
        return get_image_name(container) in _DATABASE_IMAGES
    return any(m.kind is not MountKind.TMPFS and not m.read_only for m in mounts)


def find_database_mounts(container: ContainerSpec) -> list[Mount]:
    """Return the named volumes and bind mounts that a known database writes its files to."""
    mounts = _find_data_directory_mounts(container)
    kinds = (MountKind.VOLUME, MountKind.BIND)
    return [m for m in mounts if m.kind in kinds and m.source and not m.read_only]


def identify_server(container: ContainerSpec) -> str:
    """Return a value that is equal for containers which must not share a data directory.

    It is empty unless the container runs a database server: clients and backup tools mount the same
    directories. An unknown image may be either, so it conflicts only with itself.
    """
    if not find_database_mounts(container):
        return ""
    words = (*(container.entrypoint or ()), *(container.command or ()))
    for program, options in _split_commands(container):
        if program in _SERVER_PROGRAMS:
            return "database" if _NO_SERVER_OPTIONS.isdisjoint(options) else ""
    # The images' entry points pass options on to their server.
    is_default = not words or (words[0].startswith("-") and _NO_SERVER_OPTIONS.isdisjoint(words))
    if not is_default:
        return ""
    name = get_image_name(container)
    return "database" if name in _SERVER_IMAGES else f"image {name}"


def identify_engine(container: ContainerSpec) -> str:
    """Return the database whose server a command starts, such as "PostgreSQL"; empty: none.

    The container must have its image's entry point and command filled in.
    """
    for program, options in _split_commands(container):
        if program.startswith("-"):  # the images' entry points pass options on to their server
            options.append(program)
            engine = _ENGINE_BY_IMAGE.get(get_image_name(container), "")
            engine = engine or ("PostgreSQL" if _get_pgdata(container) else "")
        else:
            engine = _SERVER_PROGRAMS.get(program, "")
        if engine:
            return engine if _NO_SERVER_OPTIONS.isdisjoint(options) else ""
    return ""


def get_program_engine(program: str) -> str:
    """Return the database whose server has this program name; empty: none."""
    return _SERVER_PROGRAMS.get(program, "")


def guess_engine(container: ContainerSpec) -> str:
    """Like `identify_engine`, but also by the name of an image whose command is not known."""
    name = get_image_name(container)
    is_postgres = name.startswith(("postg", "pgvector", "timescaledb"))
    by_image = "PostgreSQL" if is_postgres else _ENGINE_BY_IMAGE.get(name, "")
    return identify_engine(container) or by_image


def identify_program(container: ContainerSpec) -> str:
    """Return a value that is equal for containers of one image that differ only in options.

    A script counts as the known server that it starts, or else as its last command.
    """
    commands, image = list(_split_commands(container)), get_image_name(container)
    servers = [command for command in commands if command[0] in _SERVER_PROGRAMS]
    program, options = (servers or commands or [("", [])])[-1]
    if "--sentinel" in (program, *options):
        return "redis-sentinel"
    if servers or not program or program.startswith("-"):
        if image in _SERVER_IMAGES:
            return _IMAGE_SERVER
        # Without a program, the command may be one of several entry point scripts.
        return program if servers else "" if program else " ".join(container.command or ())
    subcommands = takewhile(_SUBCOMMAND.fullmatch, options)
    return " ".join(subcommands if program == image else (program, *subcommands))


def is_known_server(container: ContainerSpec) -> bool:
    """Return whether a container runs a well-known database or broker."""
    return identify_program(container) in {_IMAGE_SERVER, *_SERVER_PROGRAMS}


def _split_commands(container: ContainerSpec) -> Iterator[tuple[str, list[str]]]:
    """Yield the program and the arguments of each command, without shells and wrappers."""
    script = " ".join((*(container.entrypoint or ()), *(container.command or ())))
    for command in _COMMAND_SEPARATOR.split(script.replace("\\\n", " ")):
        text = " ".join(command.split())
        launcher = _LAUNCHER.match(f"{text} ")
        program, *options = text[launcher.end() if launcher else 0 :].split(" ")
        if program:
            yield program if program.startswith("-") else posixpath.basename(program), options


def locate_database(container: ContainerSpec, mount: Mount) -> str:
    """Return the directory in a volume where a server has its files, if its spec chooses one."""
    subpath = mount.volume.subpath if mount.volume else ""
    moved = find_chosen_directory(container)
    target = f"{mount.target.rstrip('/')}/"
    inner = moved.removeprefix(target) if moved.startswith(target) else ""
    return posixpath.normpath(posixpath.join(subpath, inner))


def get_image_name(container: ContainerSpec) -> str:
    """Return the last part of an image's repository, such as "postgres"."""
    return container.image.reference.partition("@")[0].rpartition("/")[2].partition(":")[0]


def _get_pgdata(container: ContainerSpec) -> str:
    return next((v.value for v in container.environment if v.name == "PGDATA"), None) or ""


def find_chosen_directory(container: ContainerSpec) -> str:
    """Return the data directory that a server's options or `PGDATA` name; empty: the default."""
    for program, options in _split_commands(container):
        is_passed_on = program.startswith("-") and get_image_name(container) in _SERVER_IMAGES
        if (is_passed_on or program in _SERVER_PROGRAMS) and (
            option := _DIRECTORY_OPTION.search(" ".join((program, *options)))
        ):
            return option[1]
    return _get_pgdata(container)


def _find_data_directory_mounts(container: ContainerSpec) -> list[Mount]:
    if container.mounts and (chosen := find_chosen_directory(container)):
        above = [m for m in container.mounts if f"{chosen}/".startswith(f"{m.target.rstrip('/')}/")]
        if above:
            return [max(above, key=lambda mount: len(mount.target))]
    is_cache = get_image_name(container) in _CACHE_IMAGES
    directories = _DATA_DIRECTORIES | {"/data"} if is_cache else _DATA_DIRECTORIES
    return [
        mount
        for mount in container.mounts
        if (target := posixpath.normpath(mount.target)) in directories
        or _POSTGRES_DIRECTORY.fullmatch(target)
    ]
