"""Compares a service with a container that Compose runs for it: the file may have changed since.

Compose's own hash of a service cannot be used, since each of its releases computes another. No
message has the value of a variable or a command, which may be a secret.
"""

from __future__ import annotations

import hashlib
import posixpath
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from dray.cluster.anonymous_volumes import is_generated_name
from dray.images import full_name
from dray.model import Mount, MountKind, ProjectSpec, PublishedPort, ServiceSpec, is_everywhere
from dray.views import ComposeContainer, ComposeSetup, DirectoryClaim
from dray.views.text import join_truncated

_NAMES_SHOWN_MAX = 5


@dataclass(slots=True)
class MountComparison:
    """What becomes of a container's mounts.

    Attributes:
        named_volumes: The keys of the project's own volumes, by Docker's name.
        anonymous_volumes: The paths of those that its slot inherits, likewise.
        data: The volumes and host paths that it goes on writing to.
        losses: Why data would be left behind.
        differences: Other differences.
    """

    named_volumes: dict[str, str] = field(default_factory=dict)
    anonymous_volumes: dict[str, str] = field(default_factory=dict)
    data: list[str] = field(default_factory=list)
    losses: list[str] = field(default_factory=list)
    differences: list[str] = field(default_factory=list)


class ProjectMounts:
    """Compares the mounts of one project's services."""

    def __init__(self, project: ProjectSpec, directories: Sequence[DirectoryClaim]) -> None:
        """`directories` has the host paths that volumes stand for."""
        self._volumes = {volume.key: volume for volume in project.volumes}
        self._configs = {config.key: config for config in project.configs}
        self._secrets = {secret.key: secret for secret in project.secrets}
        self._directories = {  # the volume of a file holds it under its name
            volume.name: posixpath.dirname(claim.path) if volume.local.is_file else claim.path
            for claim in directories
            if (volume := claim.volume).local is not None
        }

    def compare(self, service: ServiceSpec, setup: ComposeSetup) -> MountComparison:
        """Return whether a service's task would find each of a container's mounts."""
        result, spec = MountComparison(), service.task.container
        wanted = {posixpath.normpath(mount.target): mount for mount in spec.mounts}
        for path in setup.image_volumes:
            wanted.setdefault(posixpath.normpath(path), Mount(MountKind.VOLUME, "", path))
        files = {m.target: self._configs[m.source].content for m in spec.configs}
        files |= {m.target: self._secrets[m.source].content for m in spec.secrets}
        digests = dict(setup.file_digests)
        for old in (mount for mount in setup.mounts if mount.kind is not MountKind.TMPFS):
            target = posixpath.normpath(old.target)
            new = wanted.pop(target, None)
            if target in files and old.kind is MountKind.BIND:
                if digests.get(target) not in (None, hashlib.sha256(files[target]).hexdigest()):
                    result.differences.append(f"{target} has other content than {old.source}")
            elif not (new and _is_copy_of(new, old)):
                self._compare_mount(old, new, result)
                continue
            if not old.read_only:
                result.differences.append(
                    f"{target} becomes a read-only copy of {old.source}, so writes to it will fail"
                )
        result.differences += (
            f"the file mounts {self._locate(mount)} at {target}, and the container does not"
            for target, mount in wanted.items()
            if mount.source and mount.kind in (MountKind.VOLUME, MountKind.BIND)
        )
        return result

    def _compare_mount(self, old: Mount, new: Mount | None, result: MountComparison) -> None:
        source = _join_subpath(old.source, old)
        if new and new.kind is MountKind.VOLUME and not new.source:
            if old.kind is MountKind.VOLUME and is_generated_name(old.source):
                if not old.read_only:
                    result.anonymous_volumes[old.source] = posixpath.normpath(old.target)
                    result.data.append(f"anonymous {old.target}")
                return
        elif new and self._locate(new) == source:
            volume = self._volumes.get(new.source) if old.kind is MountKind.VOLUME else None
            if volume is not None and not volume.external:
                result.named_volumes[volume.name] = volume.key
            if new.read_only != old.read_only:
                access = "read-only" if new.read_only else "writable"
                result.differences.append(f"{old.target} becomes {access}")
            if not old.read_only and not is_everywhere(source):
                result.data.append(source)
            return
        instead = (self._locate(new) or "an empty volume") if new else "nothing"
        text = f"the container has {source} at {old.target}, and the file mounts {instead} there"
        is_data = not old.read_only and not is_everywhere(source)
        (result.losses if is_data else result.differences).append(text)

    def _locate(self, mount: Mount) -> str:
        """Return the host path or Docker's name of the volume; empty: it has neither."""
        if mount.kind is MountKind.BIND:
            return posixpath.normpath(mount.source)
        if mount.kind is not MountKind.VOLUME or not mount.source:
            return ""
        name = self._volumes[mount.source].name
        return _join_subpath(self._directories.get(name, name), mount)


def _is_copy_of(new: Mount, old: Mount) -> bool:
    """Return whether a mount holds the copied files of a host directory."""
    return new.kind is MountKind.TMPFS and new.read_only and old.kind is MountKind.BIND


def _join_subpath(source: str, mount: Mount) -> str:
    return posixpath.normpath(posixpath.join(source, mount.volume.subpath if mount.volume else ""))


def has_same_image_name(service: ServiceSpec, setup: ComposeSetup) -> bool:
    """Return whether a container was created from the tag in the file; some have only an id."""
    if setup.image_id.removeprefix("sha256:").startswith(setup.image.removeprefix("sha256:")):
        return True
    return full_name(service.task.container.image.reference) == full_name(setup.image)


def compare_process(service: ServiceSpec, setup: ComposeSetup) -> Iterator[str]:
    """Yield how a task would run something else than a container."""
    spec, actual, image = service.task.container, setup.process, setup.image_process
    expected: dict[str, str | None] = dict(image.environment)
    present = dict(actual.environment)
    for variable in spec.environment:
        if variable.value is not None or variable.name not in present:
            expected[variable.name] = variable.value
    # The engine adds PATH to the containers of an image without one.
    names = (expected.keys() | present.keys()) - ({"PATH"} - expected.keys())
    if changed := sorted(name for name in names if expected.get(name) != present.get(name)):
        yield f"variables differ: {join_truncated(changed, _NAMES_SHOWN_MAX)}"
    entrypoint = image.entrypoint if spec.entrypoint is None else spec.entrypoint
    inherited = image.command if spec.entrypoint is None else ()
    command = inherited if spec.command is None else spec.command
    programs = [(*entrypoint, *command)]
    if not entrypoint and not command:  # the engine then takes the image's
        programs.append(image.command)
    if (*filter(None, actual.entrypoint), *actual.command) not in programs:
        yield "the entrypoint or command differs"
    if (spec.user or image.user) != actual.user:
        yield f"the user is {spec.user or image.user or 'root'}, not {actual.user or 'root'}"


def compare_ports(service: ServiceSpec, container: ComposeContainer) -> Iterator[str]:
    """Yield the published ports that only the file or only the container has."""
    actual = set(map(_identify_port, container.ports))
    for port in service.ports:
        if not port.published or port.published_end:  # any number will do
            actual = {old for old in actual if old[2:] != _identify_port(port)[2:]}
            continue
        address, published, target, protocol = _identify_port(port)
        numbers = {(address, published + n, target + n, protocol) for n in range(port.count)}
        if not numbers <= actual:
            yield f"the file publishes {format_port(port)}, and the container does not"
        actual -= numbers
    if lost := [format_port(port) for port in container.ports if _identify_port(port) in actual]:
        yield f"the file does not publish {join_truncated(lost, _NAMES_SHOWN_MAX)}"


def _identify_port(port: PublishedPort) -> tuple[str, int, int, object]:
    return port.listens_on, port.published, port.target, port.protocol


def format_port(port: PublishedPort) -> str:
    """Return the published side of a port, such as "127.0.0.1:8080/tcp"."""
    host = f"[{port.host_ip}]" if ":" in port.host_ip else port.host_ip
    address = f"{host}:" if host else ""
    last = f"-{port.last_published}" if port.last_published > port.published else ""
    return f"{address}{port.published or 'any'}{last}/{port.protocol.name.lower()}"
