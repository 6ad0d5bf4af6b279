"""Writes tiny bundles for tests."""

from __future__ import annotations

import hashlib
import io
import platform
import tarfile
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from dray.bundle.archive import zstd
from dray.bundle.manifest import ARCHITECTURES_BY_MACHINE, BundleFile, Manifest, render_manifest

FILES: Final = {"bin/dray": b"#!/bin/sh\n", "bin/python": b"#!/bin/sh\n", "lib/a/b.py": b"pass\n"}


def make_manifest(version: str, files: Mapping[str, bytes] = FILES, **changes: Any) -> Manifest:
    """Return the manifest of a bundle that this machine can run."""
    described = {
        name: BundleFile(hashlib.sha256(data).hexdigest(), len(data), name.startswith("bin/"))
        for name, data in files.items()
    }
    architecture = ARCHITECTURES_BY_MACHINE[platform.machine()]
    manifest = Manifest(version, architecture, "2.28", ("3.5.37", "3.6.18"), described)
    return replace(manifest, **changes)


def write_archive(path: Path, members: Iterable[tuple[str | tarfile.TarInfo, bytes]]) -> Path:
    """Write any members as a `.tar.zst`."""
    with io.BytesIO() as buffer:
        with tarfile.open(fileobj=buffer, mode="w") as archive:
            for name, data in members:
                member = tarfile.TarInfo(name) if isinstance(name, str) else name
                member.size = len(data)
                archive.addfile(member, io.BytesIO(data))
        options = {zstd.CompressionParameter.checksum_flag: 1}
        path.write_bytes(zstd.compress(buffer.getvalue(), options=options))
    return path


def write_bundle(
    directory: Path, version: str, files: Mapping[str, bytes] = FILES, **changes: Any
) -> Path:
    """Write a valid bundle; `changes` replace fields of its manifest."""
    members = {"bundle.json": render_manifest(make_manifest(version, files, **changes)), **files}
    return write_archive(
        directory / f"{version}.tar.zst",
        ((f"{version}/{name}", data) for name, data in members.items()),
    )
