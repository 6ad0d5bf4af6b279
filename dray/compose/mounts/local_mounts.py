"""Replaces bind mounts of local files with configs and secrets, which the cluster distributes.

`./nginx.conf:/etc/nginx/nginx.conf` names a file beside the Compose file, which nodes do not have.
Its copy is a config, or a secret if the file is not world-readable. A copy is never writable, so no
write can be lost when the task is replaced. `mount_plan` decides which mounts are copied.

Pure, except for reads through the given function.
"""

from __future__ import annotations

import dataclasses
import enum
import functools
import posixpath
import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from hashlib import sha256
from typing import Final

from dray.model import (
    ConfigSpec,
    FileMount,
    Mount,
    MountKind,
    ProjectSpec,
    SecretSpec,
    ServiceSpec,
    TmpfsOptions,
    is_everywhere,
)

COPIED_DIRECTORY_FILES_MAX: Final = 100  # that are copied of one mounted directory
COPIED_DIRECTORY_BYTES_MAX: Final = 1_000_000  # of all of them


@dataclass(frozen=True, slots=True)
class LocalFile:
    """A local file's content, with the mode and owner that its copy keeps."""

    content: bytes
    mode: int
    uid: int = 0
    gid: int = 0

    @property
    def is_secret(self) -> bool:
        """Whether the file is not world-readable, like a private key."""
        return not self.mode & 0o004


class MountSourceKind(enum.Enum):
    """The type of a bind mount's local source; links are followed."""

    MISSING = enum.auto()
    EMPTY_DIRECTORY = enum.auto()
    DIRECTORY = enum.auto()
    FILE = enum.auto()
    OTHER = enum.auto()


@dataclass(frozen=True, slots=True)
class MountSource:
    """The source of a bind mount on this host.

    Attributes:
        files: Its files by relative path, which is empty for a file that is mounted itself. None:
            it cannot be copied.
        not_copyable_reason: Why not, as the end of a sentence that begins with its path.
        has_only_files: It has no link and no empty directory, which `files` cannot show.
        has_outside_links: It is a small directory, and only its links keep it from being copied.
    """

    kind: MountSourceKind
    files: Mapping[str, LocalFile] | None = None
    not_copyable_reason: str = ""
    has_only_files: bool = True
    has_outside_links: bool = False

    @property
    def has_content(self) -> bool:
        """Whether the empty directory that Docker creates on a node would differ from it."""
        return self.kind not in (MountSourceKind.MISSING, MountSourceKind.EMPTY_DIRECTORY)


class LocalMountSources:
    """Recognizes and reads a project's bind mount sources that are local, not per-node, paths."""

    def __init__(
        self,
        directory: str,
        read: Callable[[str], MountSource],
        sources: Collection[str] = (),
        is_link: Callable[[str], bool] = lambda _: False,
    ) -> None:
        """Prepare to read the paths of a project directory.

        Args:
            directory: Its absolute path.
            read: Returns what a path is; called once for each path.
            sources: Sources that were written relative to this host, wherever they are.
            is_link: Returns whether a path is a symbolic link.
        """
        self.project_directory = directory.rstrip("/") or "/"
        self.read_source = functools.cache(read)
        self.is_link = functools.cache(is_link)
        self._relative_sources = sources

    def is_in_project_directory(self, path: str) -> bool:
        """Return whether a path is in the project directory."""
        return f"{posixpath.normpath(path)}/".startswith(posixpath.join(self.project_directory, ""))

    def is_local_bind_mount(self, mount: Mount) -> bool:
        """Return whether a mount's source is a local path."""
        if mount.kind is not MountKind.BIND:
            return False
        is_relative = mount.source in self._relative_sources
        is_system_path = is_everywhere(posixpath.normpath(mount.source))
        if self.project_directory != "/" and self.is_in_project_directory(mount.source):
            # `/run/docker.sock` means each node's own socket, also for a project in `/run`.
            return (
                is_relative
                or not is_system_path
                or self.read_source(mount.source).files is not None
            )
        return is_relative and not is_system_path

    def format_path(self, path: str) -> str:
        """Return a path for messages: relative if it is in the project directory."""
        return (
            posixpath.relpath(path, self.project_directory)
            if self.is_in_project_directory(path)
            else path
        )

    def make_config_key(self, path: str) -> str:
        """Return the config or secret key for a copied file."""
        return make_config_key(path, self.project_directory)


def make_config_key(path: str, project_directory: str) -> str:
    """Return the config or secret key for a copied file, which is the same in every checkout."""
    name = re.sub(r"[^a-zA-Z0-9._-]", "-", posixpath.basename(path))[:40]
    relative = posixpath.relpath(path, project_directory).encode(errors="surrogateescape")
    return f"{name}-{sha256(relative).hexdigest()[:8]}"


def _is_shadowed_by_mount(target: str, directory: str, mount_targets: Collection[str]) -> bool:
    """Return whether something else is mounted over a file of a mounted directory."""
    inner = (path for path in mount_targets if path.startswith(f"{directory.rstrip('/')}/"))
    return any(f"{target}/".startswith(f"{path.rstrip('/')}/") for path in inner)


def replace_mounts_with_copies(
    project: ProjectSpec, files: LocalMountSources, copied: Collection[tuple[str, str]]
) -> ProjectSpec:
    """Return the project with configs and secrets in place of some bind mounts.

    Args:
        copied: The mounts to replace, as (service, target); their sources can be copied.
    """
    configs = {config.key: config for config in project.configs}
    secrets = {secret.key: secret for secret in project.secrets}

    def convert(service: ServiceSpec) -> ServiceSpec:
        container = service.task.container
        mounts, config_mounts, secret_mounts = [], list(container.configs), list(container.secrets)
        mount_targets = {mount.target for mount in container.mounts}
        mount_targets |= {file.target for file in (*config_mounts, *secret_mounts)}
        for mount in container.mounts:
            if (service.name, mount.target) not in copied:
                mounts.append(mount)
                continue
            source_files = files.read_source(mount.source).files
            assert source_files is not None, mount.source
            if "" not in source_files:  # hides what the image has there, as the directory would
                options = TmpfsOptions(mode=0o755)
                mounts.append(Mount(MountKind.TMPFS, "", mount.target, True, tmpfs=options))
            for path, file in source_files.items():
                target = posixpath.join(mount.target, path) if path else mount.target
                if path and _is_shadowed_by_mount(target, mount.target, mount_targets):
                    continue
                key = files.make_config_key(
                    posixpath.join(mount.source, path) if path else mount.source
                )
                name = f"{project.name}_{key}"
                mounted = FileMount(key, target, str(file.uid), str(file.gid), file.mode)
                if file.is_secret:
                    secrets[key] = SecretSpec(key, name, content=file.content)
                    secret_mounts.append(mounted)
                else:
                    configs[key] = ConfigSpec(key, name, content=file.content)
                    config_mounts.append(mounted)
        container = dataclasses.replace(
            container,
            mounts=tuple(mounts),
            configs=tuple(config_mounts),
            secrets=tuple(secret_mounts),
        )
        return dataclasses.replace(
            service, task=dataclasses.replace(service.task, container=container)
        )

    services = tuple(convert(service) for service in project.services)
    return dataclasses.replace(
        project,
        services=services,
        configs=tuple(configs[key] for key in sorted(configs)),
        secrets=tuple(secrets[key] for key in sorted(secrets)),
    )
