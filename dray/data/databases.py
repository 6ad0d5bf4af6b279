"""Recognizes a container's program, and data directories that only one server may use at a time.

A writable volume alone does not tell: replicas of a web application share their uploads.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable, Iterator
from itertools import takewhile
from typing import Final

from dray.data.catalogue import (
    POSTGRESQL,
    STORE_BY_IMAGE,
    STORE_BY_PROGRAM,
    STORE_PORTS,
    STORES,
    is_data_directory,
    is_disposable_path,
)
from dray.model import ContainerSpec, Mount, MountKind

OPTIONS_VARIABLE: Final = "VALKEY_EXTRA_FLAGS"  # the image appends it to the command
_IMAGE_SERVER: Final = "database server"
_DIRECTORY_OPTION: Final = re.compile(
    r"(?:^| )(?:-D ?|(?:--(?:datadir|data-dir|dbpath|dir)|data_directory)[= ])(/[\w./-]+)(?: |$)"
)
_PERSISTENCE_OPTION: Final = re.compile(r"""--appendonly ["']?yes|--save ["']?[0-9]""")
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
        name = get_image_name(container)
        return name in STORE_BY_IMAGE and name in STORE_BY_IMAGE[name].volume_images
    return any(m.kind is not MountKind.TMPFS and not m.read_only for m in mounts)


def is_disposable(container: ContainerSpec, path: str) -> bool:
    """Return whether a container's directory holds only known caches, logs or temporary data."""
    return is_disposable_path(
        path, "" if asks_for_persistence(container) else get_image_name(container)
    )


def asks_for_persistence(container: ContainerSpec) -> bool:
    """Return whether options tell Redis to keep its data, which is then more than a cache."""
    flags = (v.value or "" for v in container.environment if v.name == OPTIONS_VARIABLE)
    words = (*(container.entrypoint or ()), *(container.command or ()), *flags)
    return bool(_PERSISTENCE_OPTION.search(" ".join(words)))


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
        if program in STORE_BY_PROGRAM:
            return "database" if _NO_SERVER_OPTIONS.isdisjoint(options) else ""
    # The images' entry points pass options on to their server.
    is_default = not words or (words[0].startswith("-") and _NO_SERVER_OPTIONS.isdisjoint(words))
    if not is_default:
        return ""
    name = get_image_name(container)
    return "database" if name in STORE_BY_IMAGE else f"image {name}"


def identify_engine(container: ContainerSpec) -> str:
    """Return the database whose server a command starts, such as "PostgreSQL"; empty: none.

    The container must have its image's entry point and command filled in.
    """
    for program, options in _split_commands(container):
        if program.startswith("-"):  # the images' entry points pass options on to their server
            options.append(program)
            engine = _get_image_engine(get_image_name(container))
            engine = engine or (POSTGRESQL.name if _get_pgdata(container) else "")
        else:
            engine = get_program_engine(program)
        if engine:
            return engine if _NO_SERVER_OPTIONS.isdisjoint(options) else ""
    return ""


def get_program_engine(program: str) -> str:
    """Return the database whose server has this program name; empty: none."""
    return store.name if (store := STORE_BY_PROGRAM.get(program)) else ""


def _get_image_engine(image_name: str) -> str:
    return store.name if (store := STORE_BY_IMAGE.get(image_name)) else ""


def guess_engine(container: ContainerSpec) -> str:
    """Like `identify_engine`, but also by the name of an image whose command is not known."""
    name = get_image_name(container)
    is_postgres = name.startswith(("postg", "pgvector", "timescaledb"))
    by_image = POSTGRESQL.name if is_postgres else _get_image_engine(name)
    return identify_engine(container) or by_image


def identify_program(container: ContainerSpec) -> str:
    """Return a value that is equal for containers of one image that differ only in options.

    A script counts as the known server that it starts, or else as its last command.
    """
    commands, image = list(_split_commands(container)), get_image_name(container)
    servers = [command for command in commands if command[0] in STORE_BY_PROGRAM]
    program, options = (servers or commands or [("", [])])[-1]
    if "--sentinel" in (program, *options):
        return "redis-sentinel"
    if servers or not program or program.startswith("-"):
        if image in STORE_BY_IMAGE:
            return _IMAGE_SERVER
        # Without a program, the command may be one of several entry point scripts.
        return program if servers else "" if program else " ".join(container.command or ())
    subcommands = takewhile(_SUBCOMMAND.fullmatch, options)
    return " ".join(subcommands if program == image else (program, *subcommands))


def is_store(container: ContainerSpec, listening: Iterable[int] = ()) -> bool:
    """Return whether a container is a known database, cache or broker.

    Its program, its image, a data directory that it writes to, or a port that it listens on tells.
    """
    image = get_image_name(container)
    is_named_after_store = any(store.name.lower() == image for store in STORES if not store.images)
    has_store_port = not STORE_PORTS.isdisjoint(listening)
    is_server = has_store_port or is_named_after_store or _runs_known_server(container)
    return is_server or has_database_files(container)


def serves_database_files(container: ContainerSpec) -> bool:
    """Return whether a container runs a known server on files: no client, and no cache."""
    return _runs_known_server(container) and has_database_files(container)


def _runs_known_server(container: ContainerSpec) -> bool:
    return identify_program(container) in {_IMAGE_SERVER, *STORE_BY_PROGRAM}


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
        is_passed_on = program.startswith("-") and get_image_name(container) in STORE_BY_IMAGE
        if (is_passed_on or program in STORE_BY_PROGRAM) and (
            option := _DIRECTORY_OPTION.search(" ".join((program, *options)))
        ):
            return option[1]
    return _get_pgdata(container)


def _find_data_directory_mounts(container: ContainerSpec) -> list[Mount]:
    if container.mounts and (chosen := find_chosen_directory(container)):
        above = [m for m in container.mounts if f"{chosen}/".startswith(f"{m.target.rstrip('/')}/")]
        if above:
            return [max(above, key=lambda mount: len(mount.target))]
    image_name = get_image_name(container)
    return [mount for mount in container.mounts if is_data_directory(mount.target, image_name)]
