"""Finds settings that trust Docker's addresses, which containers do not have in a cluster."""

from __future__ import annotations

import contextlib
import itertools
import os
import re
from collections.abc import Callable, Iterable, Iterator
from ipaddress import IPv4Network
from typing import Final

from dray.cluster.notices import Notice, NoticeKind
from dray.model import ProjectSpec, ServiceSpec
from dray.views import DockerRanges
lazy from dray.cluster.directories import make_directory_key
lazy from dray.compose.mounts.local_mounts import LocalMountSources
lazy from dray.compose.mounts.mount_plan import iter_bind_mounts

FileReader = Callable[[str], Iterable[tuple[str, bytes]]]
"""Returns the files at or below a path, each with its own path."""

_DOCKER_RANGE: Final = IPv4Network("172.16.0.0/12")
# Also 172.16/12, and a netmask after a slash or, as in pg_hba.conf, after spaces.
_RANGE_PATTERN: Final = re.compile(
    rb"(?<![\d.])(\d{1,3}(?:\.\d{1,3}){0,3})(?:/(\d{1,2})|[/ \t]+(255(?:\.\d{1,3}){3}))(?![\d.]?\d)"
)
_COMMENT_PATTERN: Final = re.compile(rb"(?m)^[ \t]*(?:#|;|//).*")
# docker-mailserver turns this value into Postfix's `mynetworks`.
_IMPLIED_RANGES: Final = {("PERMIT_DOCKER", "network"): str(_DOCKER_RANGE)}
# A mounted directory may be full of data, so only the entries nearest to its top are read.
_ENTRIES_MAX: Final = 300
_FILE_BYTES_MAX: Final = 200_000
_SETTINGS_MAX: Final = 1_000
_RANGES_MAX: Final = 50  # of one setting; only a wide one can cover the cluster's
_RANGES_BYTES_MAX: Final = _RANGES_MAX * len("255.255.255.255/32 ")


def read_local_files(path: str) -> Iterator[tuple[str, bytes]]:
    """Yield the small files at or below a path of this host; blocks."""
    pending = [path]
    for item in pending:
        with contextlib.suppress(OSError):  # an unreadable file only gets no warning
            if item != path and os.path.islink(item):
                continue
            if os.path.isdir(item):
                with os.scandir(item) as entries:
                    paths = (entry.path for entry in entries if entry.name != ".git")
                    pending += sorted(itertools.islice(paths, _ENTRIES_MAX - len(pending)))
            elif os.path.isfile(item) and os.path.getsize(item) <= _FILE_BYTES_MAX:
                with open(item, "rb") as file:
                    yield item, file.read(_FILE_BYTES_MAX)


def read_mounted_files(
    project: ProjectSpec, files: LocalMountSources, read: FileReader = read_local_files
) -> Iterator[tuple[str, bytes]]:
    """Yield the local files that a project mounts and that may hold settings; blocks."""
    binds = (bind for bind in iter_bind_mounts(project) if files.is_local_bind_mount(bind.mount))
    for source in sorted({bind.path for bind in binds}):
        for path, content in read(source):
            key = make_directory_key(path, files.project_directory)
            if key.isprintable() and not key.endswith((".log", ".md")):
                yield key, content


def find_docker_ranges(
    project: ProjectSpec, mounted: Iterable[tuple[str, bytes]] = ()
) -> tuple[DockerRanges, ...]:
    """Return all ranges of each setting that has one of Docker's.

    Args:
        project: As its file has it, with its local paths as bind mounts.
        mounted: The result of `read_mounted_files`.
    """
    found = {}
    for subject, content in itertools.chain(_list_settings(project), mounted):
        if b"172." in content and b"\0" not in content:
            ranges = dict.fromkeys(_parse_ranges(_COMMENT_PATTERN.sub(b"", content)))
            if any(r.subnet_of(_DOCKER_RANGE) and r.num_addresses > 1 for r in ranges):
                widest = sorted(ranges, key=lambda listed: listed.prefixlen)[:_RANGES_MAX]
                found[subject] = DockerRanges(subject, tuple(map(str, widest)))
    return tuple(found.values())[:_SETTINGS_MAX]


def list_untrusting_settings(settings: Iterable[DockerRanges], range_cidr: str) -> list[Notice]:
    """Return a notice for each setting whose ranges do not cover that of the cluster."""
    return [
        Notice(NoticeKind.DOCKER_RANGE, setting.subject, cause=range_cidr)
        for setting in itertools.islice(settings, _SETTINGS_MAX)
        for text in [" ".join(setting.ranges[:_RANGES_MAX]).encode()[:_RANGES_BYTES_MAX]]
        if not any(map(IPv4Network(range_cidr).subnet_of, _parse_ranges(text)))
    ]


def _list_settings(project: ProjectSpec) -> Iterator[tuple[str, bytes]]:
    for service in project.services:
        for subject, text in _list_service_settings(service):
            yield f"{subject} of {service.name}", text.encode(errors="replace")
    yield from ((f"configs.{config.key}", config.content) for config in project.configs)
    yield from ((f"secrets.{secret.key}", secret.content) for secret in project.secrets)


def _list_service_settings(service: ServiceSpec) -> Iterator[tuple[str, str]]:
    container = service.task.container
    for variable in container.environment:
        value = variable.value or ""
        yield variable.name, _IMPLIED_RANGES.get((variable.name, value), value)
    yield from ((f"label {key}", value) for key, value in container.labels)
    words: dict[str, list[str]] = {}  # an option may be repeated for each range
    for word in (*(container.entrypoint or ()), *(container.command or ())):
        option = re.match(r"--[\w.-]+(?==)", word)
        words.setdefault(option[0] if option else "the command", []).append(word)
    yield from ((subject, "\n".join(values)) for subject, values in words.items())


def _parse_ranges(content: bytes) -> Iterator[IPv4Network]:
    for address, length, mask in _RANGE_PATTERN.findall(content):
        if b"." in address or (address, length) == (b"10", b"8"):
            padded = address + b".0" * (3 - address.count(b"."))
            with contextlib.suppress(ValueError):  # it only looks like a range
                yield IPv4Network(f"{padded.decode()}/{(length or mask).decode()}", strict=False)
