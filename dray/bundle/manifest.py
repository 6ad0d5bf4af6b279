"""Defines a bundle's manifest, and decides whether a host can run the bundle."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any, Final

from dray.errors import FailedPrecondition, InvalidRequest

FORMAT: Final = 1
MANIFEST_NAME: Final = "bundle.json"
MANIFEST_BYTES_MAX: Final = 16 * 1024**2  # a bundle's has 1.3 MB
UNPACKED_BYTES_MAX: Final = 4 * 1024**3  # a bundle has 405 MB
ARCHITECTURES_BY_MACHINE: Final = {"x86_64": "amd64", "aarch64": "arm64"}
"""Bundle architectures by the output of `uname -m`."""

_VERSION: Final = re.compile(r"[0-9][0-9a-z.+]{0,99}")
_DOTTED_NUMBERS: Final = re.compile(r"[0-9]{1,9}(\.[0-9]{1,9}){1,2}")
_PATH_SEGMENT: Final = re.compile(r"[^/\x00-\x1f\x7f\ud800-\udfff]{1,255}")
_PATH_SEGMENTS_MAX: Final = 32


@dataclass(frozen=True, slots=True)
class BundleFile:
    """A regular file; a bundle has no links or devices.

    Attributes:
        sha256: Its digest, in hexadecimal.
        is_executable: Whether its mode is 755 instead of 644.
    """

    sha256: str
    size_bytes: int
    is_executable: bool = False


@dataclass(frozen=True, slots=True)
class Manifest:
    """The content of `bundle.json`.

    Attributes:
        version: dray's version, which is also the name of the top directory.
        architecture: "amd64" or "arm64".
        glibc: The oldest glibc that it runs with, such as "2.28".
        etcd_versions: One per minor version, oldest first, such as ("3.5.37", "3.6.18").
        files: All files but the manifest, by path below the top directory.
    """

    version: str
    architecture: str
    glibc: str
    etcd_versions: tuple[str, ...]
    files: Mapping[str, BundleFile]

    @property
    def size_bytes(self) -> int:
        """The size of the unpacked files."""
        return sum(file.size_bytes for file in self.files.values())

    @property
    def etcd_minor_versions(self) -> tuple[str, ...]:
        """The minor versions of etcd, oldest first, such as ("3.5", "3.6")."""
        return tuple(".".join(version.split(".")[:2]) for version in self.etcd_versions)


def archive_name(version: str, architecture: str) -> str:
    """Return the file name of a bundle."""
    return f"dray-{version}-linux-{architecture}.tar.zst"


def is_release_version(text: str) -> bool:
    """Return whether a text can be a bundle's version, and so is safe as a directory name."""
    return _VERSION.fullmatch(text) is not None


def render_manifest(manifest: Manifest) -> bytes:
    """Return the content of `bundle.json`."""
    return json.dumps({"format": FORMAT, **asdict(manifest)}, separators=(",", ":")).encode()


def parse_manifest(data: bytes, source: str) -> Manifest:
    """Return a validated manifest: its version and paths are safe to use in the file system.

    Args:
        data: The content of `bundle.json`.
        source: The archive or directory, for messages.

    Raises:
        InvalidRequest: It is malformed, or has a newer format.
    """
    try:
        fields = json.loads(data)
        if (number := _expect(fields["format"], int)) != FORMAT:
            raise InvalidRequest(
                f"{source} has bundle format {number}, and this dray reads format {FORMAT}",
                hint="upgrade to an earlier release first, or use the bundle's own `bin/dray`",
            )
        manifest = Manifest(
            _expect_match(fields["version"], _VERSION),
            _expect_match(fields["architecture"], re.compile(r"[a-z0-9]{1,20}")),
            _expect_match(fields["glibc"], _DOTTED_NUMBERS),
            tuple(_expect_match(text, _DOTTED_NUMBERS) for text in fields["etcd_versions"]),
            {_expect_path(path): _parse_file(file) for path, file in fields["files"].items()},
        )
        if manifest.size_bytes > UNPACKED_BYTES_MAX:
            raise ValueError(f"its files have more than {UNPACKED_BYTES_MAX // 1024**3} GiB")
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        problem = f"{error} is missing" if isinstance(error, KeyError) else str(error)
        raise InvalidRequest(
            f"{source} has an invalid manifest: {problem:.200}",
            hint="download or build the bundle again",
        ) from error
    return manifest


def check_platform(manifest: Manifest, machine: str, glibc: str, host: str = "this host") -> None:
    """Refuse a host that cannot run a bundle.

    Args:
        machine: The output of `uname -m` on the host.
        glibc: Its version of glibc, such as "2.36"; empty if it has another C library.
        host: Its name in messages.

    Raises:
        FailedPrecondition: The architecture differs, or glibc is missing or too old.
    """
    architecture = ARCHITECTURES_BY_MACHINE.get(machine)
    if architecture != manifest.architecture:
        raise FailedPrecondition(
            f"the bundle is for {manifest.architecture}, and {host} is {architecture or machine}",
            hint=f"use {archive_name(manifest.version, architecture)}"
            if architecture
            else "there are bundles for amd64 and arm64; elsewhere use pip in a checkout of dray",
        )
    if _parse_numbers(glibc) < _parse_numbers(manifest.glibc):
        installed = f"glibc {glibc}" if glibc else "another C library, such as musl"
        raise FailedPrecondition(
            f"the bundle needs glibc {manifest.glibc} or later, and {host} has {installed}",
            hint="use a distribution with a recent glibc, or use pip in a checkout of dray",
        )


def _parse_numbers(version: str) -> tuple[int, ...]:
    match = _DOTTED_NUMBERS.match(version)
    return tuple(map(int, match[0].split("."))) if match else ()


def _parse_file(fields: Any) -> BundleFile:
    if (size_bytes := _expect(fields["size_bytes"], int)) < 0:
        raise ValueError("a file has a negative size")
    return BundleFile(
        _expect(fields["sha256"], str), size_bytes, _expect(fields["is_executable"], bool)
    )


def _expect(value: Any, kind: type) -> Any:
    if type(value) is not kind:
        raise TypeError(f"{value!r} is not of type {kind.__name__}")
    return value


def _expect_match(value: str, pattern: re.Pattern[str]) -> str:
    if not pattern.fullmatch(value):
        raise ValueError(f"{value!r} is not a valid value")
    return value


def _expect_path(path: str) -> str:
    segments = path.split("/")
    if (
        path == MANIFEST_NAME
        or len(segments) > _PATH_SEGMENTS_MAX
        or not all(_PATH_SEGMENT.fullmatch(name) and name not in (".", "..") for name in segments)
    ):
        raise ValueError(f"{path!r} is not a path inside the bundle")
    return path
