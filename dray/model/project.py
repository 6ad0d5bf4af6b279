"""Defines the spec of a project (one Compose application): networks, volumes, configs, secrets."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from dray.model.backups import BackupPolicy
from dray.model.commits import GitCommit
from dray.model.container import ContainerSpec, MountKind
from dray.model.extensions import PackingPolicy
from dray.model.service import ServiceSpec
from dray.model.values import StringMap

# A label and no field of its own: a release that does not know it still never deletes the volume.
_ON_DEMAND_LABEL: Final = ("dray.on-demand", "true")

# Paths that exist on every host.
_SYSTEM_PATHS: Final = frozenset(
    {
        "/", "/etc/group", "/etc/hostname", "/etc/hosts", "/etc/localtime", "/etc/machine-id",
        "/etc/os-release", "/etc/passwd", "/etc/resolv.conf", "/etc/timezone", "/var/log",
    }
)  # fmt: skip
_SYSTEM_PATH_PREFIXES: Final = (
    "/dev", "/etc/pki", "/etc/ssl/certs", "/lib/modules", "/proc", "/run", "/sys",
    "/usr/share/ca-certificates", "/usr/share/zoneinfo", "/var/lib/docker", "/var/run",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class IpamPool:
    """A range that the file names for a network.

    Attributes:
        subnet: The range, CIDR.
        ip_range: The part of it that addresses are given out from, CIDR; empty: all of it.
        gateway: The gateway's address; empty: the first one.
        aux_addresses: Reserved addresses by name.
    """

    subnet: str = ""
    ip_range: str = ""
    gateway: str = ""
    aux_addresses: StringMap = ()


@dataclass(frozen=True, slots=True)
class NetworkSpec:
    """A network of the project: services that share one resolve and reach each other.

    Attributes:
        key: The key under `networks:`.
        name: The network's full name in the cluster; an external one is looked up by it.
        external: Made by another project or by the operator, never made or removed by this one.
        internal: No outbound access beyond the cluster.
        attachable: Whether containers that dray does not run may join.
        driver: As the file says it; empty: dray's own.
        driver_opts: Options of the driver.
        ipam_driver: As the file says it; empty: dray's own.
        ipam_pools: Ranges that the file names.
        enable_ipv4: Whether the network has IPv4. None: yes.
        enable_ipv6: The network's containers get IPv6 addresses, if the cluster has IPv6; None: no.
        labels: Labels of the network.
        shared_with: Patterns of the other projects that may use it.
    """

    key: str
    name: str
    external: bool = False
    internal: bool = False
    attachable: bool = False
    driver: str = ""
    driver_opts: StringMap = ()
    ipam_driver: str = ""
    ipam_pools: tuple[IpamPool, ...] = ()
    enable_ipv4: bool | None = None
    enable_ipv6: bool | None = None
    labels: StringMap = ()
    shared_with: tuple[str, ...] = ()


def is_everywhere(path: str) -> bool:
    """Return whether a path exists on every host, such as `/etc/localtime`."""
    path = path.rstrip("/") or "/"
    return path in _SYSTEM_PATHS or any(
        path == prefix or path.startswith(f"{prefix}/") for prefix in _SYSTEM_PATH_PREFIXES
    )


def has_data(container: ContainerSpec) -> bool:
    """Return whether a container may write to a named volume or to a directory of its host."""
    return any(
        mount.source and not mount.read_only and not is_everywhere(mount.source)
        for mount in container.mounts
        if mount.kind in (MountKind.VOLUME, MountKind.BIND)
    )


def keeps_data(driver: str, driver_opts: StringMap) -> bool:
    """Return whether a volume stores its own data.

    With a `device` option the local driver only mounts something else: a tmpfs, a network share, a
    directory or a disk.
    """
    return driver not in ("", "local") or not dict(driver_opts).get("device")


def is_in_engine(driver: str, driver_opts: StringMap) -> bool:
    """Return whether a volume's data is local to its node, and is lost with it."""
    return driver in ("", "local") and keeps_data(driver, driver_opts)


@dataclass(frozen=True, slots=True)
class LocalDirectory:
    """What a volume has from a path beside the Compose file.

    Attributes:
        digest: The SHA-256 of the manifest of the files that were last shipped; empty: none were.
        is_file: The path is a file, which the volume holds under its base name.
    """

    digest: str = ""
    is_file: bool = False


@dataclass(frozen=True, slots=True)
class VolumeSpec:
    """A named volume of the project.

    It is made on the node that first needs it and pins its service there.

    Attributes:
        key: The key under `volumes:`.
        name: Name of the Docker volume.
        external: The volume must exist; never made or removed by this project.
        driver: Volume driver; empty: "local".
        driver_opts: Options of the driver.
        labels: Labels of the volume.
        shared_with: Patterns of the other projects that may use it.
        copies: Number of nodes that hold its data, including the one that uses it, 1 to 5.
        replication_interval_s: How often a snapshot is sent to the replicas, 5 s to 24 h.
        has_explicit_single_copy: The file says `copies: 1`, so no default applies.
        has_explicit_interval: The file says `every: 15s`. Without this, that interval means that
            changes are sent as they come.
        local: The volume stands for a path beside the Compose file, which is its key: "./data".
    """

    key: str
    name: str
    external: bool = False
    driver: str = ""
    driver_opts: StringMap = ()
    labels: StringMap = ()
    shared_with: tuple[str, ...] = ()
    copies: int = 1
    replication_interval_s: float = 15.0
    has_explicit_single_copy: bool = False
    local: LocalDirectory | None = None
    has_explicit_interval: bool = False

    @classmethod
    def on_demand(cls, name: str) -> VolumeSpec:
        """Return an external volume that is created if no node has it, as for `run -v NAME:…`."""
        return cls(name, name, external=True, labels=(_ON_DEMAND_LABEL,))

    @property
    def is_on_demand(self) -> bool:
        """Whether the volume is created outside the project if no node has it."""
        return self.external and _ON_DEMAND_LABEL in self.labels


@dataclass(frozen=True, slots=True)
class ConfigSpec:
    """Content that services mount as files. Read when the file is loaded; kept by digest.

    Attributes:
        key: The key under `configs:`.
        name: The config's full name in the cluster.
        external: The config must exist in the cluster already; `content` is empty.
        content: The bytes, at most 500 kB (Docker's limit of a config).
        labels: Labels of the config.
        template_driver: "golang" to fill in placeholders; empty: none.
        shared_with: Patterns of the other projects that may use it.
    """

    key: str
    name: str
    external: bool = False
    content: bytes = b""
    labels: StringMap = ()
    template_driver: str = ""
    shared_with: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class SecretSpec:
    """A secret: like a config, but encrypted in the store.

    Delivered only to nodes that run a task that uses it, never shown.

    Attributes:
        key: The key under `secrets:`.
        name: The secret's full name in the cluster.
        external: The secret must exist in the cluster already; `content` is empty.
        content: The bytes, at most 500 kB; not part of `repr`.
        labels: Labels of the secret.
        driver: External secret driver; empty: dray's own.
        driver_opts: Options of the driver.
        template_driver: "golang" to fill in placeholders; empty: none.
        shared_with: Patterns of the other projects that may use it.
        stored_key: In a request: the key of the project's stored secret whose value it takes,
            instead of `content`. Never stored.
    """

    key: str
    name: str
    external: bool = False
    content: bytes = b""
    labels: StringMap = ()
    driver: str = ""
    driver_opts: StringMap = ()
    template_driver: str = ""
    shared_with: tuple[str, ...] = ()
    stored_key: str = ""

    def __repr__(self) -> str:
        """Return the secret's name and size, never its content."""
        return (
            f"SecretSpec(key={self.key!r}, name={self.name!r}, content=<{len(self.content)} bytes>)"
        )


@dataclass(frozen=True, slots=True)
class ProjectSource:
    """The files that a project was deployed from, named alike in every checkout.

    Attributes:
        files: Compose files in the order of merging, relative to the project directory; "-" for a
            pipe.
        env_files: The env files that were named instead of `.env`, in the same form.
        directory: The project directory relative to the root of its git repository, "." for the
            root itself; empty: unknown.
        git_url: The repository that the cluster fetched the files from, without credentials; empty:
            a client sent them.
        notice_digests: Four bytes for each warning that held when the files were deployed; empty:
            unknown.
        git_remotes: The remotes of the checkout as HOST/PATH, without credentials; `origin` comes
            first. Empty: unknown.
        has_compose_names: Only for nodes of 904913595, which give Compose's names to no other
            project. Once stored, it stays.
        commit: The commit that the files come from; None: unknown, or they are not in git.
    """

    files: tuple[str, ...] = ()
    env_files: tuple[str, ...] = ()
    directory: str = ""
    git_url: str = ""
    notice_digests: bytes = b""
    git_remotes: tuple[str, ...] = ()
    has_compose_names: bool = False
    commit: GitCommit | None = None


@dataclass(frozen=True, slots=True)
class ProjectSpec:
    """One Compose file's content.

    Attributes:
        name: The project's name: a DNS label.
        services: The services, sorted by name.
        networks: The networks, sorted by key.
        volumes: The volumes, sorted by key.
        configs: The configs, sorted by key.
        secrets: The secrets, sorted by key.
        policy: How the project's services are packed when they do not say (`x-dray: {policy: …}` at
            the top).
        gang: Place all of it or nothing (`x-dray: {gang: true}`).
        labels: Labels of the project (`x-dray: {labels: …}`).
        backups: `x-dray.backup` of its volumes and bind mounts, sorted by volume.
    """

    name: str
    services: tuple[ServiceSpec, ...] = ()
    networks: tuple[NetworkSpec, ...] = ()
    volumes: tuple[VolumeSpec, ...] = ()
    configs: tuple[ConfigSpec, ...] = ()
    secrets: tuple[SecretSpec, ...] = ()
    policy: PackingPolicy = PackingPolicy.INHERIT
    gang: bool = False
    labels: StringMap = ()
    backups: tuple[BackupPolicy, ...] = ()
