"""`dray cp` never replaces a directory with a file, or the reverse."""

from __future__ import annotations

import asyncio
import io
import tarfile
from pathlib import Path

import pytest

from dray.cli.workflows.storage.file_copy import (
    copy_from_container,
    copy_to_container,
    unpack_archive,
)
from dray.errors import FailedPrecondition, NotFound
from dray.views import CopyOptions, TaskTarget


def _pack(path: Path, tar_format: int = tarfile.PAX_FORMAT) -> bytes:
    file = io.BytesIO()
    with tarfile.open(fileobj=file, mode="w", format=tar_format) as archive:
        archive.add(path, path.name)
    return file.getvalue()


class Container:
    """A client whose container has the files of this machine; it records what would be written."""

    def __init__(self, tar_format: int = tarfile.PAX_FORMAT) -> None:
        self.tar_format = tar_format
        self.written: list[Path] = []

    async def copy_from_task(self, options):
        """Yield an archive in pieces that split its headers."""
        path = Path(options.path)
        try:
            path = await asyncio.to_thread(path.resolve) if options.follow_links else path
            data = await asyncio.to_thread(_pack, path, self.tar_format)
        except FileNotFoundError as error:
            raise NotFound(options.path) from error
        for start in range(0, len(data), 100):
            yield data[start : start + 100]

    async def copy_to_task(self, options, archive):
        """Record the paths of an archive's entries."""
        data = b"".join([piece async for piece in archive])
        with tarfile.open(fileobj=io.BytesIO(data)) as entries:
            self.written += [Path(options.path, name) for name in entries.getnames()]


def _copy_in(source: Path | str, target: Path, tar_format: int = tarfile.PAX_FORMAT) -> list[Path]:
    container = Container(tar_format)
    asyncio.run(copy_to_container(container, str(source), CopyOptions(TaskTarget(), str(target))))
    return container.written


@pytest.mark.parametrize("tar_format", [tarfile.PAX_FORMAT, tarfile.GNU_FORMAT])
@pytest.mark.parametrize("name", ["plain", "März", "x" * 255, "ü" * 120], ids=len)
def test_a_file_is_copied_into_a_directory_with_a_long_or_non_ascii_name(
    tmp_path: Path, name: str, tar_format
) -> None:
    """Also through a symbolic link; such names put extension headers before the entry."""
    (tmp_path / name).mkdir()
    (tmp_path / "link").symlink_to(name)
    (tmp_path / "file").touch()
    for target in (tmp_path / name, tmp_path / "link"):
        assert _copy_in(tmp_path / "file", target, tar_format) == [target / "file"]


def test_a_directory_does_not_replace_a_file_in_the_container(tmp_path: Path) -> None:
    """Neither the directory nor its content."""
    (tmp_path / "directory").mkdir()
    (tmp_path / "März").touch()
    for source in (f"{tmp_path}/directory", f"{tmp_path}/directory/."):
        with pytest.raises(FailedPrecondition, match="cannot replace the file"):
            _copy_in(source, tmp_path / "März")


def test_copying_onto_a_symlink_writes_its_target_and_refuses_a_dangling_one(
    tmp_path: Path,
) -> None:
    """Its target is. A dangling one may name a directory of a container that mounts the volume."""
    for name in ("file", "target"):
        (tmp_path / name).touch()
    (tmp_path / "link").symlink_to("target")
    (tmp_path / "dangling").symlink_to("missing")
    assert _copy_in(tmp_path / "file", tmp_path / "link") == [tmp_path / "target"]
    assert _copy_in(tmp_path / "file", tmp_path / "new") == [tmp_path / "new"]
    with pytest.raises(FailedPrecondition, match="symbolic link"):
        _copy_in(tmp_path / "file", tmp_path / "dangling")


@pytest.mark.parametrize(
    ("theirs", "ours"),
    [("directory", "file"), ("directory", "link"), ("file", "directory"), ("link", "directory")],
)
def test_a_file_type_conflict_leaves_the_local_destination_unchanged(
    tmp_path: Path, theirs: str, ours: str
) -> None:
    """Also files that come before the conflict keep their content."""
    for side, kind in (("theirs", theirs), ("ours", ours)):
        top = tmp_path / side / "top"
        top.mkdir(parents=True)
        (top / "a").write_text(side)
        if kind == "link":
            (top / "b").symlink_to(tmp_path)
        else:
            (top / "b").mkdir() if kind == "directory" else (top / "b").touch()
    before = _pack(tmp_path / "ours")
    with pytest.raises(FailedPrecondition, match="nothing was copied"):
        unpack_archive(
            io.BytesIO(_pack(tmp_path / "theirs/top")), tmp_path / "ours", keep_owner=False
        )
    assert _pack(tmp_path / "ours") == before


def test_a_container_directory_does_not_replace_a_local_file(tmp_path: Path) -> None:
    """With `--follow-link` as well, where the name comes from the link."""
    (tmp_path / "theirs/data").mkdir(parents=True)
    (tmp_path / "data").write_text("mine")
    for place, follows in ((tmp_path / "data", False), (tmp_path, True)):
        options = CopyOptions(TaskTarget(), f"{tmp_path}/theirs/data", follow_links=follows)
        with pytest.raises(FailedPrecondition, match="cannot replace the file"):
            asyncio.run(copy_from_container(Container(), options, place))
    assert (tmp_path / "data").read_text() == "mine"


def test_a_failed_write_keeps_the_old_file(tmp_path: Path, monkeypatch) -> None:
    """The disk is full."""
    (tmp_path / "new").write_text("new")
    (tmp_path / "old").write_text("old")
    archive = io.BytesIO(_pack(tmp_path / "new"))

    def fail(*_arguments):
        raise OSError("No space left on device")

    monkeypatch.setattr(tarfile, "copyfileobj", fail)
    with pytest.raises(OSError, match="No space"):
        unpack_archive(archive, tmp_path / "old", keep_owner=False)
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {
        "new": "new",
        "old": "old",
    }
