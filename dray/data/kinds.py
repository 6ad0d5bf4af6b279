"""Names the kinds of data that a container can mount, and classifies mounts and volumes.

A kind follows from the project alone. What only a node can tell comes on top of it: whether a host
path is on a network file system, and whether an anonymous volume has been written to.
"""

from __future__ import annotations

import enum
import posixpath
from typing import assert_never

from dray.data.catalogue import NETWORK_FILE_SYSTEMS
from dray.model import Mount, MountKind, StringMap, VolumeSpec, is_everywhere, keeps_data


class DataKind(enum.Enum):
    """Where the bytes of a mount are."""

    NAMED_VOLUME = enum.auto()  # in Docker's directory on one node
    LOCAL_DIRECTORY = enum.auto()  # a volume that stands for a path beside the Compose file
    ANONYMOUS_VOLUME = enum.auto()  # it belongs to one replica
    EXTERNAL_VOLUME = enum.auto()  # the project does not say what it is
    HOST_PATH = enum.auto()  # a bind mount
    SYSTEM_PATH = enum.auto()  # a bind mount of what every host has, such as /etc/localtime
    BOUND_VOLUME = enum.auto()  # a volume whose options bind a directory of the host
    DEVICE_VOLUME = enum.auto()  # a volume whose options mount a disk
    TMPFS_VOLUME = enum.auto()  # a volume in memory, which the containers of one node share
    NETWORK_VOLUME = enum.auto()  # a volume whose options mount a network file system
    PLUGIN_VOLUME = enum.auto()  # a volume of another driver than `local`
    READ_ONLY_FILES = enum.auto()  # an image or shipped files, which any node can get
    TMPFS = enum.auto()  # it ends with its container

    @property
    def is_managed(self) -> bool:
        """Whether it is a declared volume whose files dray can back up, move and replicate."""
        return self in (DataKind.NAMED_VOLUME, DataKind.LOCAL_DIRECTORY)

    @property
    def is_remote(self) -> bool:
        """Whether every node reaches the same data."""
        return self in (DataKind.NETWORK_VOLUME, DataKind.PLUGIN_VOLUME)

    @property
    def pins_service(self) -> bool:
        """Whether the services that mount it stay on the node that had it first."""
        return self.is_managed or self in (
            DataKind.HOST_PATH,
            DataKind.BOUND_VOLUME,
            DataKind.DEVICE_VOLUME,
            DataKind.TMPFS_VOLUME,
        )

    @property
    def is_named_data(self) -> bool:
        """Whether it has a name or a path under which a later container finds the same data."""
        return self.pins_service or self.is_remote or self is DataKind.EXTERNAL_VOLUME


def classify_mount(mount: Mount, volume: VolumeSpec | None = None) -> DataKind:
    """Return the kind of a mount.

    Args:
        volume: The declaration of the volume that it names; None: one without any options.
    """
    match mount.kind:
        case MountKind.BIND:
            return classify_path(mount.source)
        case MountKind.VOLUME:
            if not mount.source:
                return DataKind.ANONYMOUS_VOLUME
            return classify_volume(volume) if volume else DataKind.NAMED_VOLUME
        case MountKind.TMPFS:
            has_files = mount.files_digest or mount.server_directory
            return DataKind.READ_ONLY_FILES if has_files else DataKind.TMPFS
        case MountKind.IMAGE:
            return DataKind.READ_ONLY_FILES
        case MountKind.CLUSTER:
            return DataKind.PLUGIN_VOLUME
        case MountKind.NPIPE:
            return DataKind.SYSTEM_PATH
        case _:
            assert_never(mount.kind)


def classify_path(path: str) -> DataKind:
    """Return the kind of a bind mount's source."""
    return DataKind.SYSTEM_PATH if is_everywhere(path) else DataKind.HOST_PATH


def classify_volume(volume: VolumeSpec) -> DataKind:
    """Return the kind of a declared volume."""
    if volume.external:
        return DataKind.EXTERNAL_VOLUME
    kind = classify_driver(volume.driver, volume.driver_opts)
    return DataKind.LOCAL_DIRECTORY if volume.local and kind is DataKind.NAMED_VOLUME else kind


def classify_driver(driver: str, driver_opts: StringMap) -> DataKind:
    """Return the kind of a volume with this driver and these options, as Docker reports them."""
    if driver not in ("", "local"):
        return DataKind.PLUGIN_VOLUME
    options = dict(driver_opts)
    if options.get("type") in NETWORK_FILE_SYSTEMS:
        return DataKind.NETWORK_VOLUME
    if keeps_data(driver, driver_opts):
        return DataKind.NAMED_VOLUME
    if not {"bind", "rbind"}.isdisjoint(options.get("o", "").split(",")):
        return DataKind.BOUND_VOLUME
    return DataKind.TMPFS_VOLUME if options.get("type") == "tmpfs" else DataKind.DEVICE_VOLUME


def find_bound_path(volume: VolumeSpec | None) -> str:
    """Return the host's path that a volume's options bind; empty: it is no such volume."""
    if volume is None or classify_volume(volume) is not DataKind.BOUND_VOLUME:
        return ""
    device = dict(volume.driver_opts)["device"]
    return posixpath.normpath(f"/{device.lstrip('/')}") if device.startswith("/") else ""


def writes_named_data(mount: Mount) -> bool:
    """Return whether a container may write to a named volume or a host path through a mount."""
    return not mount.read_only and classify_mount(mount).is_named_data
