"""Converts the Docker Engine's image, volume and disk usage listings into a storage report."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final

from dray.node.runtime.core.volumes import (
    LABEL_VOLUME_ADOPTED,
    LABEL_VOLUME_KEY,
    LABEL_VOLUME_PROJECT,
)
from dray.node.runtime.docker.core.answers import EngineJson, volume_from_json
from dray.node.runtime.docker.core.create_request import LABEL_PROJECT, LABEL_SERVICE, LABEL_SLOT
from dray.node.runtime.interface import ContainerMounts
from dray.views import StorageAnswer, StoredImage, StoredVolume

CONTAINERS_PER_VOLUME_MAX: Final = 10  # of one volume
KEEPER_LABEL: Final = "dray.volume-keeper"  # of a container that only prevents pruning; the cluster
_UNTAGGED_NAME: Final = "<none>"

_COMPANION_SUFFIX: Final = ".dray-labels"
# Precedes each label on the companion of an adopted volume. The labels of a volume never change.
ADOPTED_LABEL_PREFIX: Final = "dray.adopted."


def parse_container_mounts(
    containers: Iterable[EngineJson], volumes: Iterable[EngineJson]
) -> tuple[ContainerMounts, ...]:
    """Return the mounts in the response of `GET /containers/json`, sorted by container name.

    That response lacks the paths of some volumes; `volumes` are those of `GET /volumes`.
    """
    paths_by_volume = {volume["Name"]: _list_volume_paths(volume) for volume in volumes}
    parsed = []
    for container in containers:
        writable: set[str] = set()
        read_only: set[str] = set()
        for mount in container.get("Mounts") or ():
            paths = (mount.get("Source") or "", *paths_by_volume.get(mount.get("Name"), ()))
            (writable if mount.get("RW") else read_only).update(
                path for path in paths if path.startswith("/")
            )
        # The names with a second slash are aliases of legacy links.
        names = [name[1:] for name in container.get("Names") or () if name.count("/") == 1]
        name = names[0] if names else container["Id"]
        parsed.append(
            ContainerMounts(
                container["Id"], name, tuple(sorted(writable)), tuple(sorted(read_only))
            )
        )
    return tuple(sorted(parsed, key=lambda mounts: mounts.name))


def _list_volume_paths(volume: EngineJson) -> tuple[str, str]:
    """Return a volume's mount point, and the directory that it binds; each may be empty."""
    options = volume.get("Options") or {}
    is_bind = {"bind", "rbind"} & set(options.get("o", "").split(","))
    return volume.get("Mountpoint") or "", options.get("device", "") if is_bind else ""


def build_storage_report(
    images: Iterable[EngineJson],
    volumes: Iterable[EngineJson],
    containers: Iterable[EngineJson],
    usage: Mapping[str, Any],
    kept_ids: Collection[str] = (),
    replaced_ids: Collection[str] = (),
) -> StorageAnswer:
    """Return what an engine stores.

    Args:
        images: The response of `GET /images/json`.
        volumes: Those in the response of `GET /volumes`.
        containers: The response of `GET /containers/json` for all containers.
        usage: That of `GET /system/df`, as far as it is known.
        kept_ids: Containers that are no users of their volumes while they are stopped.
        replaced_ids: Likewise, but no task returns to them.
    """
    counts: Counter[str] = Counter()
    users: defaultdict[str, list[str]] = defaultdict(list)
    stopped, kept, replaced = set[str](), set[str](), set[str]()
    for container in containers:
        counts[container.get("ImageID") or ""] += 1
        is_stopped = container.get("State") in ("created", "exited", "dead")
        if KEEPER_LABEL in (container.get("Labels") or {}):
            continue
        is_replaced = container.get("Id") in replaced_ids
        if is_stopped and (is_replaced or container.get("Id") in kept_ids):
            names = replaced if is_replaced else kept
            names.update(mount.get("Name") or "" for mount in container.get("Mounts") or ())
            continue
        # A task's container may be restarted at any time.
        is_task = bool((container.get("Labels") or {}).get(LABEL_PROJECT))
        if is_stopped and not is_task:
            stopped.add(_container_display_name(container))
        for mount in container.get("Mounts") or ():
            if mount.get("Type") == "volume":
                users[mount.get("Name") or ""].append(_container_display_name(container))
    shared = {image["Id"]: image.get("SharedSize", -1) for image in usage.get("Images") or ()}
    sizes = {
        volume["Name"]: (volume.get("UsageData") or {}).get("Size", -1)
        for volume in usage.get("Volumes") or ()
    }
    cache = usage.get("BuildCache")
    return StorageAnswer(
        tuple(
            StoredImage(
                image["Id"],
                _drop_untagged_names(image.get("RepoTags")),
                _drop_untagged_names(image.get("RepoDigests")),
                int(image.get("Size") or 0),
                _size_or_none(shared.get(image["Id"], -1)),
                float(image.get("Created") or 0),
                counts[image["Id"]],
            )
            for image in images
        ),
        tuple(
            _to_stored_volume(volume, sizes, users[volume["Name"]], stopped, kept, replaced)
            for volume in merge_companion_labels(volumes)
        ),
        None if "BuildCache" not in usage else sum(int(entry["Size"]) for entry in cache or ()),
    )


def _to_stored_volume(
    data: EngineJson,
    sizes: Mapping[str, int],
    users: list[str],
    stopped: set[str],
    kept: set[str],
    replaced: set[str],
) -> StoredVolume:
    # Those that may write come first, so that the limit hides none of them.
    listed = sorted(
        sorted(users, key=lambda user: (user in stopped, user))[:CONTAINERS_PER_VOLUME_MAX]
    )
    volume = volume_from_json(data)
    labels = dict(volume.labels)
    return StoredVolume(
        volume.name,
        volume.driver,
        labels.get(LABEL_VOLUME_PROJECT, ""),
        labels.get(LABEL_VOLUME_KEY, ""),
        volume.created_unix_s,
        _size_or_none(sizes.get(volume.name, -1)),
        tuple(listed),
        stopped_users=tuple(user for user in listed if user in stopped),
        has_kept_container=volume.name in kept,
        has_replaced_container=volume.name in replaced,
    )


def _container_display_name(container: EngineJson) -> str:
    """Return the slot of a task's container, or the name of any other one."""
    labels = container.get("Labels") or {}
    if project := labels.get(LABEL_PROJECT):
        return f"{project}/{labels.get(LABEL_SERVICE, '')}.{labels.get(LABEL_SLOT, '')}"
    return str((container.get("Names") or ("",))[0]).removeprefix("/")


def _drop_untagged_names(names: Iterable[str] | None) -> tuple[str, ...]:
    return tuple(sorted(name for name in names or () if _UNTAGGED_NAME not in name))


def _size_or_none(size: int) -> int | None:
    return None if size < 0 else size


# ---- added labels --------------------------------------------------------------------------------
# Adds labels to existing volumes, which Docker cannot do. Pure. They are stored on an empty
# companion volume, `NAME.dray-labels`. Callers of the runtime see the volume with these labels, and
# never the companion.


def label_volume_name(name: str) -> str:
    """Return the name of the volume that stores the labels added to this one."""
    return name + _COMPANION_SUFFIX


def labelled_volume_name(name: str) -> str:
    """Return the name of the volume whose companion this is; empty: it is no companion."""
    return name.removesuffix(_COMPANION_SUFFIX) if name.endswith(_COMPANION_SUFFIX) else ""


def encode_companion_labels(labels: Mapping[str, str]) -> dict[str, str]:
    """Return added labels as their companion stores them."""
    prefix = ADOPTED_LABEL_PREFIX if LABEL_VOLUME_ADOPTED in labels else ""
    return {prefix + key: value for key, value in labels.items()}


def read_labels(volume: EngineJson) -> dict[str, str]:
    """Return the labels of a volume, or those that a companion adds."""
    prefix = ADOPTED_LABEL_PREFIX if labelled_volume_name(volume["Name"]) else ""
    return {key.removeprefix(prefix): value for key, value in (volume.get("Labels") or {}).items()}


def merge_companion_labels(volumes: Iterable[EngineJson]) -> list[EngineJson]:
    """Return the entries of a volume list with the labels of their companions, without those."""
    labels = {volume["Name"]: (volume, read_labels(volume)) for volume in volumes}
    return [
        {**volume, "Labels": own | labels.get(label_volume_name(name), (None, {}))[1]}
        for name, (volume, own) in labels.items()
        if not labelled_volume_name(name)
    ]
