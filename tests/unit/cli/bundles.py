"""Writes bundles for the tests of remote setup and upgrades."""

from __future__ import annotations

import hashlib
from pathlib import Path

from dray.bundle.manifest import BundleFile, Manifest, render_manifest
from dray.cli.workflows.remote import bundles


def make_bundle(directory: Path, version: str, architecture: str = "amd64") -> Path:
    """Write a small archive, and leave its unpacked directory beside it."""
    unpacked = directory / f"{version}.{architecture}"
    unpacked.mkdir(parents=True)
    (unpacked / "file").write_bytes(b"x")
    files = {"file": BundleFile(hashlib.sha256(b"x").hexdigest(), 1)}
    manifest = Manifest(version, architecture, "2.28", ("3.6.1",), files)
    (unpacked / "bundle.json").write_bytes(render_manifest(manifest))
    return bundles.prepare_bundle(unpacked, directory).archive
