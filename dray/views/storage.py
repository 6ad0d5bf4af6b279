"""Defines API messages that list, move, recover and remove the volumes and images of nodes."""

from __future__ import annotations

from dataclasses import dataclass

from dray.views.header import NO_HEADER, ResponseHeader

__all__ = [
    "ListStorageResponse",
    "MoveVolumeResponse",
    "RecoverVolumeResponse",
    "RemoveStorageResponse",
    "StorageAnswer",
    "StorageQuery",
    "StorageRemoval",
    "StorageRemoved",
    "StoredImage",
    "StoredVolume",
]


@dataclass(frozen=True, slots=True)
class StoredImage:
    """An image of a node's engine.

    Attributes:
        image_id: The engine's id of it, "sha256:…".
        tags: Its tags: "nginx:1.29". Empty: a dangling image.
        digests: Its names with the digests that registries know it by.
        size_bytes: Its size, with layers that other images have as well.
        shared_bytes: Size of those layers; None: not asked for, or not known.
        created_unix_s: When it was built.
        containers: Containers that use it, running or not.
    """

    image_id: str
    tags: tuple[str, ...] = ()
    digests: tuple[str, ...] = ()
    size_bytes: int = 0
    shared_bytes: int | None = None
    created_unix_s: float = 0.0
    containers: int = 0


@dataclass(frozen=True, slots=True)
class StoredVolume:
    """A volume of a node's engine.

    Attributes:
        name: Docker's name of it.
        driver: Its driver.
        project: Project that it belongs to; empty: dray has not made it.
        key: Its key under `volumes:` in the project's file.
        created_unix_s: When it was created; 0: not known.
        size_bytes: Size of its files; None: not asked for, or not known.
        users: Containers that mount it, running or not: "shop/web.1", or their names; at most 10.
        generation: Generation of this copy, from 1; 0: not known.
        is_stale: Another copy has replaced this one, so no service starts on it.
        mounted_by: Services whose spec mounts it, with or without a container: "shop/web",
            "shop/nightly (job)", "shop/db (stopped)"; at most 10.
        operation: What is being done with it: "move: copying"; empty: nothing.
    """

    name: str
    driver: str = ""
    project: str = ""
    key: str = ""
    created_unix_s: float = 0.0
    size_bytes: int | None = None
    users: tuple[str, ...] = ()
    generation: int = 0
    is_stale: bool = False
    mounted_by: tuple[str, ...] = ()
    operation: str = ""


@dataclass(frozen=True, slots=True)
class StorageQuery:
    """Asks what a node's engine stores; with the sizes of volumes it takes longer."""

    with_sizes: bool = False


@dataclass(frozen=True, slots=True)
class StorageAnswer:
    """What a node's engine stores, all of it and not only dray's.

    Attributes:
        images: Its images.
        volumes: Its volumes.
        build_cache_bytes: Size of the build cache; None: not requested, or unknown.
    """

    images: tuple[StoredImage, ...] = ()
    volumes: tuple[StoredVolume, ...] = ()
    build_cache_bytes: int | None = None


@dataclass(frozen=True, slots=True)
class StorageRemoval:
    """What to remove from a node's engine; what a container uses stays.

    Attributes:
        images: By names with tags or digests, or by ids; an image goes with its last name.
        volumes: With their data, by Docker's names.
        build_cache: Also remove the build cache.
    """

    images: tuple[str, ...] = ()
    volumes: tuple[str, ...] = ()
    build_cache: bool = False


@dataclass(frozen=True, slots=True)
class StorageRemoved:
    """The outcome of removing one image or volume, or the build cache.

    Attributes:
        name: Its name, as it was given; empty: the build cache.
        problem: Why it stays; empty: it is gone.
        freed_bytes: What became free; 0: not known.
    """

    name: str = ""
    problem: str = ""
    freed_bytes: int = 0


@dataclass(frozen=True, slots=True)
class ListStorageResponse:
    """A part of what a node's engine stores."""

    header: ResponseHeader | None = None
    storage: StorageAnswer | None = None


@dataclass(frozen=True, slots=True)
class MoveVolumeResponse:
    """The volume is now recorded on another node."""

    header: ResponseHeader = NO_HEADER


@dataclass(frozen=True, slots=True)
class RemoveStorageResponse:
    """The outcome of one removal."""

    header: ResponseHeader | None = None
    removed: StorageRemoved | None = None


@dataclass(frozen=True, slots=True)
class RecoverVolumeResponse:
    """The lost copy of a volume was given up, or another copy is the current one.

    Attributes:
        header: The response header.
        volume: Docker's name of the volume, or the path of a bind mount.
        previous_node: Name of the node whose copy was the current one.
        stale_nodes: Names of the nodes that keep a stale copy.
        is_repeated: The same request had been carried out before.
        replica_nodes: Names of the nodes that held replicas of the previous copy.
    """

    header: ResponseHeader = NO_HEADER
    volume: str = ""
    previous_node: str = ""
    stale_nodes: tuple[str, ...] = ()
    is_repeated: bool = False
    replica_nodes: tuple[str, ...] = ()
