"""The last pass of a conversion finds every change, and refuses a copy that may lack one."""

from __future__ import annotations

import mmap
import os
import random
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from dray.errors import FailedPrecondition
from dray.node.volumes.capture import changes, mirror
from dray.node.volumes.pool import copy_worker
from dray.node.volumes.pool.copy_worker import ExactCopy
from dray.node.volumes.tree import FileTree, remove_tree, write_chattr_flags
from tests.integration.node.volume_files import change_randomly, describe, fill, fill_deep


@pytest.fixture
def data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty directory. Live passes take its files for old ones, which a later pass may skip."""

    def begin_pass(*, is_final: bool) -> changes.PassStart:
        tick = changes.begin_pass(is_final=True)
        live = replace(changes.begin_pass(is_final=False), unix_ns=tick.unix_ns + 10**10)
        return tick if is_final else live

    monkeypatch.setattr(copy_worker, "begin_pass", begin_pass)
    monkeypatch.setattr(mirror, "has_reliable_ctime", lambda _: True)
    monkeypatch.setattr(copy_worker, "sync_file_system", lambda _: None)  # the whole machine's disk
    (tmp_path / "data").mkdir()
    return tmp_path / "data"


def catch_up(data: Path) -> ExactCopy:
    """Return a live copy, which is `copy` beside the directory."""
    copy = ExactCopy(str(data), str(data.with_name("copy")), lambda _: None)
    copy.catch_up()
    return copy


def finish(copy: ExactCopy, data: Path) -> None:
    """Run the last pass, and compare both directories."""
    copy.finish(allows_writers=False)
    assert describe(data.with_name("copy")) == describe(data)


def keep_times(path: Path, change) -> None:
    """Make a change, and restore the modification time."""
    before = path.lstat()
    change()
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def swap(first: Path, second: Path) -> None:
    """Exchange two names."""
    first.rename(spare := first.with_name("spare"))
    second.rename(first)
    spare.rename(second)


CHANGES = {
    "same size and mtime": lambda d: keep_times(d / "a/x", lambda: (d / "a/x").write_text("new")),
    "swapped files": lambda d: keep_times(d / "a", lambda: swap(d / "a/x", d / "a/y")),
    "swapped directories": lambda d: keep_times(d, lambda: swap(d / "a", d / "b")),
    "new hard link": lambda d: os.link(d / "a/x", d / "b/z"),
    "write through a link": lambda d: keep_times(
        d / "b/link", lambda: (d / "b/link").write_text("new")
    ),
    "split hard link": lambda d: ((d / "b/link").unlink(), shutil.copy2(d / "a/y", d / "b/link")),
    "owner": lambda d: os.chown(d / "a/x", 70, 71),
    "owner of a directory": lambda d: os.chown(d / "a", 70, 71),
    "mode": lambda d: (d / "a/x").chmod(0o4711),
    "new xattr": lambda d: os.setxattr(d / "a", "user.note", b"new"),
    "removed xattr": lambda d: os.removexattr(d / "ledger", "user.empty"),
    "deleted file": lambda d: keep_times(d / "a", (d / "a/x").unlink),
    "deleted directory": lambda d: shutil.rmtree(d / "a"),
    "file to directory": lambda d: ((d / "a/x").unlink(), (d / "a/x").mkdir()),
    "directory to link": lambda d: (shutil.rmtree(d / "a"), (d / "a").symlink_to("b")),
    "retargeted link": lambda d: ((d / "absolute").unlink(), (d / "absolute").symlink_to("/usr")),
    "new hole": lambda d: (os.truncate(d / "a/x", 0), os.truncate(d / "a/x", 3)),
}


@pytest.mark.parametrize("change", CHANGES)
def test_the_last_pass_copies_each_kind_of_change(data: Path, change: str) -> None:
    """All files have one size and one modification time."""
    fill(data)
    fill_deep(data)
    for name in ("a/x", "a/y", "b/x", "b/y"):
        (data / name).parent.mkdir(exist_ok=True)
        (data / name).write_text(name)
        os.utime(data / name, ns=(0, 0))
    os.link(data / "a/y", data / "b/link")
    copy = catch_up(data)
    CHANGES[change](data)
    finish(copy, data)


@pytest.mark.parametrize("seed", range(20))
def test_the_copy_is_exact_after_random_changes_within_and_between_passes(data, seed) -> None:
    """The progress callback changes files while a pass or its verification reads them."""
    rng, is_live = random.Random(seed), [True]
    copy = ExactCopy(str(data), str(data.with_name("copy")), lambda _: None)

    def disturb(_: int) -> None:
        if is_live and rng.random() < 0.3:
            changes.begin_pass(is_final=True)  # a tick, as the files pass for old ones
            change_randomly(data, rng)

    copy._add_work = disturb
    for _ in range(4):
        for _ in range(30):
            change_randomly(data, rng)
        copy.catch_up()
    is_live.clear()
    finish(copy, data)


def test_the_last_pass_reads_only_what_may_have_changed(data: Path, monkeypatch) -> None:
    """A write through a mapping, or one that is under way, changes no timestamp."""
    for name in ("idle", "mapped", "open"):
        (data / name).write_bytes(bytes(4096))
    with (data / "mapped").open("r+b") as file:
        mapping = mmap.mmap(file.fileno(), 0)
    with mapping, (data / "open").open("r+b"):
        mapping[:3] = b"old"
        copy = catch_up(data)
        mapping[:3] = b"new"
    verified, verify = [], copy._verify
    monkeypatch.setattr(copy, "_verify", lambda *args: (verified.append(args[2]), verify(*args)))
    finish(copy, data)
    assert sorted(verified) == ["", "mapped", "open"]


def test_chattr_flags_are_set_after_the_last_pass(data: Path) -> None:
    """An immutable copy could not be updated."""
    (data / "locked").mkdir()
    (data / "locked/file").write_text("data")
    os.link(data / "locked/file", data / "link")
    flags = {"locked": ("sappnd",), "locked/file": ("schg",)}
    try:
        with FileTree(str(data)) as tree:
            for path, names in flags.items():
                with tree.open(path) as (_, _, descriptor):
                    write_chattr_flags(descriptor, names)
        finish(catch_up(data), data)
        with FileTree(str(data.with_name("copy"))) as tree:
            for path, names in flags.items():
                with tree.open(path) as (entry, _, _):
                    assert entry.flags == names
    finally:
        for directory in filter(Path.exists, (data, data.with_name("copy"))):
            with FileTree(str(directory)) as tree:
                for entry, descriptor in tree.walk():
                    if entry.flags:
                        write_chattr_flags(descriptor, ())
            remove_tree(str(directory))


@pytest.mark.parametrize("is_last", [False, True])
def test_a_copy_that_reads_back_differently_is_refused(data: Path, monkeypatch, is_last) -> None:
    """The original is deleted afterwards."""
    copy = catch_up(data)
    (data / "file").write_text("data")
    monkeypatch.setattr(mirror, "write_differences", lambda *_: None)
    monkeypatch.setattr(mirror, "clone_file", lambda *_: False)
    with pytest.raises(FailedPrecondition, match="file differs in content"):
        copy.finish(allows_writers=False) if is_last else copy.catch_up()


def test_a_write_during_the_last_pass_fails_it_unless_the_directory_is_kept(data: Path) -> None:
    """No container runs, so the writer is a process of the host."""
    copy = catch_up(data)
    (data / "log").write_text("first")
    writes = iter(("second", "third"))
    copy._mirror._on_progress = lambda _: (
        (text := next(writes, "")) and (data / "log").write_text(text)
    )
    with pytest.raises(FailedPrecondition, match=r"outside of its services changed .*log"):
        copy.finish(allows_writers=False)
    copy.finish(allows_writers=True)
    assert (data.with_name("copy") / "log").read_text() == "third"
