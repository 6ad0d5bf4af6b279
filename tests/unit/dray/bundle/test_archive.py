"""A bundle is unpacked only as its manifest describes it."""

from __future__ import annotations

import json
import os
import tarfile
from pathlib import Path

import pytest

from dray.bundle.archive import read_manifest, unpack_bundle, verify_bundle
from dray.bundle.manifest import check_platform, parse_manifest, render_manifest
from dray.errors import FailedPrecondition, InvalidRequest
from tests.support.bundles import FILES, make_manifest, write_archive, write_bundle

MANIFEST = ("1.0/bundle.json", render_manifest(make_manifest("1.0")))
MEMBERS = [(f"1.0/{name}", data) for name, data in FILES.items()]


def make_member(name: str, **fields: object) -> tuple[tarfile.TarInfo, bytes]:
    """Return an empty member with these header fields."""
    member = tarfile.TarInfo(name)
    for field, value in fields.items():
        setattr(member, field, value)
    return member, b""


def test_unpacking_an_archive_or_directory_gives_the_manifests_files_and_modes(
    tmp_path: Path,
) -> None:
    """Modes come from the manifest, whatever the umask."""
    archive, umask = write_bundle(tmp_path, "1.0"), os.umask(0o077)
    try:
        manifest = unpack_bundle(archive, tmp_path / "one")
        assert unpack_bundle(tmp_path / "one", tmp_path / "two") == manifest
    finally:
        os.umask(umask)
    assert manifest == read_manifest(archive) == verify_bundle(tmp_path / "two")
    names = ("", "lib/a", "bin/dray", "lib/a/b.py")
    modes = [(tmp_path / "two" / name).stat().st_mode & 0o7777 for name in names]
    assert modes == [0o755, 0o755, 0o755, 0o644]


def test_a_truncated_archive_is_refused_as_damaged(tmp_path: Path) -> None:
    """Also one that loses only the end of the compressed stream."""
    archive = write_bundle(tmp_path, "1.0")
    data = archive.read_bytes()
    for size in (*range(0, len(data), 23), len(data) - 1):
        archive.write_bytes(data[:size])
        with pytest.raises(InvalidRequest, match="damaged"):
            verify_bundle(archive)


@pytest.mark.parametrize(
    ("members", "problem"),
    [
        ([*MEMBERS, MANIFEST], "does not begin with"),
        ([("2.0/bundle.json", MANIFEST[1])], "not named 1.0"),
        ([MANIFEST, *MEMBERS[1:]], "bin/dray is missing"),
        ([MANIFEST, ("1.0/bin/dray", b"#!/bin/SH\n")], "checksum"),
        ([MANIFEST, *MEMBERS, MEMBERS[0]], "not a file of"),
        ([MANIFEST, ("1.0/../escaped", b"")], "not a file of"),
        ([MANIFEST, make_member("1.0/bin/dray", type=tarfile.SYMTYPE)], "not a file of"),
        ([MANIFEST, make_member("1.0/x", pax_headers={"x": "x" * 2**21})], "belongs to no file"),
    ],
    ids=["order", "directory", "missing", "changed", "twice", "outside", "link", "header"],
)
def test_an_archive_that_does_not_match_its_manifest_is_refused(
    tmp_path: Path, members: list, problem: str
) -> None:
    """Nothing is written outside the destination, which gets no manifest."""
    with pytest.raises(InvalidRequest, match=problem):
        unpack_bundle(write_archive(tmp_path / "archive", members), tmp_path / "out")
    assert {path.name for path in tmp_path.iterdir()} <= {"archive", "out"}
    assert not (tmp_path / "out/bundle.json").exists()


@pytest.mark.parametrize("path", ["../x", "/x", "a/../../x", "a//b", ".", "a\0", "bundle.json"])
def test_manifest_paths_outside_the_bundle_are_refused(path: str) -> None:
    """The manifest is not trusted either."""
    with pytest.raises(InvalidRequest, match="not a path inside"):
        parse_manifest(render_manifest(make_manifest("1.0", {path: b""})), "file")


@pytest.mark.parametrize(
    "changes",
    [{"version": "../1"}, {"version": "current"}, {"files": []}, {"glibc": 2}, {"format": 2}],
    ids=str,
)
def test_an_invalid_manifest_is_refused_with_a_hint(changes: dict[str, object]) -> None:
    """Each is an error with a next step."""
    with pytest.raises(InvalidRequest) as raised:
        parse_manifest(json.dumps(json.loads(MANIFEST[1]) | changes).encode(), "file")
    assert raised.value.hint


@pytest.mark.parametrize(
    ("machine", "glibc", "problem"),
    [
        ("aarch64", "2.36", "use dray-1.0-linux-arm64.tar.zst"),
        ("riscv64", "2.36", "is riscv64"),
        ("x86_64", "2.9", "has glibc 2.9"),
        ("x86_64", "", "musl"),
    ],
)
def test_a_host_with_another_architecture_old_glibc_or_musl_is_refused(
    machine: str, glibc: str, problem: str
) -> None:
    """Versions of glibc are compared as numbers."""
    manifest = make_manifest("1.0", architecture="amd64")
    check_platform(manifest, "x86_64", "2.28")
    with pytest.raises(FailedPrecondition, match=problem):
        check_platform(manifest, machine, glibc)
