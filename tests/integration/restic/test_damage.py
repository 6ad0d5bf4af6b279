"""Tests reading, repairing and targets that forbid deleting, with the restic in PATH.

tests/upstream/test_restic.py runs these with the bundle's restic, which can repair.
"""

import os
import tempfile

import pytest

from dray.errors import DrayError
from dray.restic.access import RepositoryAccess
from dray.restic.repair import REPAIR_VERSION
from dray.restic.runner import Runner
from tests.support.servers.restic import (
    TAGS,
    TUNNEL,
    back_up,
    create_repository,
    fail,
    open_repository,
    restore,
    run,
    write_tree,
)

APPEND_ONLY = {"tunnel_command": (*TUNNEL, "--append-only")}


@pytest.fixture
def target(tmp_path):
    """Return an empty repository's directory."""
    return create_repository(tmp_path / "target")


@pytest.fixture
def volume(tmp_path):
    """Return a directory with two files that share a pack."""
    (tmp_path / "volume/sub").mkdir(parents=True)
    for name in ("a", "b"):
        (tmp_path / "volume/sub" / name).write_bytes(os.urandom(200_000))
    return tmp_path / "volume"


@pytest.fixture
def can_repair(tmp_path):
    """Return whether the restic in PATH is recent enough."""
    return run(Runner(RepositoryAccess("/backups", "x"), tmp_path).read_version()) >= REPAIR_VERSION


def read_through(tmp_path, repository, snapshot_id):
    """Read a snapshot with a new cache."""
    cache = tempfile.mkdtemp(dir=tmp_path)
    return repository.read_through(snapshot_id, cache, on_progress=lambda *_: None)


def damage(target, kind="data"):
    """Damage the pack with the files, or that with the directories."""
    packs = sorted(target.glob("data/*/*"), key=lambda path: path.stat().st_size)
    pack = packs[0 if kind == "tree" else -1]
    content = pack.read_bytes()
    pack.unlink()
    if kind != "missing":
        flipped = content[:40] + b"damaged!" + content[48:]
        pack.write_bytes(content[:300_000] if kind == "truncated" else flipped)


@pytest.mark.parametrize("kind", ["data", "tree", "missing", "truncated"])
def test_damage_is_found_and_then_repaired_or_left_alone(
    tmp_path, target, volume, can_repair, kind
):
    """After a repair, the next backup is whole, and so is the old one with the same files."""
    repository = open_repository(tmp_path, target)
    old_id = run(back_up(repository, volume)).snapshot_id
    damage(target, kind)
    if not can_repair and kind in ("missing", "truncated"):
        pytest.skip("this restic retries for a minute first")
    fail(read_through(tmp_path, repository, old_id), "damaged")
    if kind in ("missing", "truncated"):
        fail(repository.prune(), "damaged")
    packs = sorted(target.glob("data/*/*"))
    if not can_repair:
        assert "bundle" in fail(repository.repair(str(tmp_path / "cache")), None).hint
        assert sorted(target.glob("data/*/*")) == packs
        return
    run(repository.repair(str(tmp_path / "cache")))
    assert run(repository.list_damaged()) in ([[], [old_id]] if kind == "tree" else [[old_id]])
    assert len(list(tmp_path.glob("work/damaged-packs/*"))) == (kind != "missing")
    summary = run(back_up(repository, volume))
    if kind in ("data", "truncated"):  # the other file was saved from the pack
        assert 200_000 <= summary.added_bytes < 300_000
    run(read_through(tmp_path, repository, summary.snapshot_id))
    assert run(repository.list_damaged()) == []
    restored = run(restore(repository, old_id, tmp_path / "out"))
    assert (restored / "sub/a").read_bytes() == (volume / "sub/a").read_bytes()


def test_only_backups_that_lack_data_are_listed(tmp_path, monkeypatch, target, volume, can_repair):
    """A current restic would also rewrite the link that Debian's has saved."""
    if not can_repair:
        pytest.skip("this restic cannot list them")
    repository = open_repository(tmp_path, target)
    damaged_ids = {run(back_up(repository, volume)).snapshot_id for _ in range(3)}
    damage(target)
    (tmp_path / "other").mkdir()
    (tmp_path / "other/link").symlink_to(os.fsdecode(b"\xff"))
    with monkeypatch.context() as patch:
        patch.setenv("PATH", "/usr/bin", prepend=os.pathsep)
        run(back_up(open_repository(tmp_path, target), tmp_path / "other"))
    run(repository.repair(str(tmp_path / "cache")))
    assert set(run(repository.list_damaged())) == damaged_ids
    fail(repository.prune(), "damaged")


def test_a_whole_backup_is_read_and_needs_no_repair(tmp_path, target, volume):
    """Whatever kinds of files it has."""
    os.mkfifo(volume / "fifo")
    (volume / "link").symlink_to("/nowhere")
    (volume / os.fsdecode(b"\xff" + b"n" * 200)).touch()
    os.chown(volume / "sub/a", 4_000_000_000, 4_000_000_000)
    os.setxattr(volume / "sub/a", "user.not=for tar", b"\0\xff")
    repository = open_repository(tmp_path, target)
    run(read_through(tmp_path, repository, run(back_up(repository, volume)).snapshot_id))
    files = sorted(target.rglob("*"))
    run(repository.repair(str(tmp_path / "cache")))
    assert sorted(target.rglob("*")) == files


def test_a_target_that_forbids_deleting_takes_backups_and_says_so(
    tmp_path, target, volume, can_repair
):
    """Nor can it be repaired."""
    repository = open_repository(tmp_path, f"node://host2{target}", **APPEND_ONLY)
    snapshot_id = run(back_up(repository, volume)).snapshot_id
    error = fail(repository.forget([snapshot_id]), "deletion-forbidden")
    assert "forbids deleting" in error.message
    assert [item.snapshot_id for item in run(repository.list_snapshots(TAGS))] == [snapshot_id]
    if can_repair:
        damage(target)
        fail(repository.repair(str(tmp_path / "cache")), "deletion-forbidden")


def test_a_restore_stays_inside_its_directory(tmp_path, target):
    """A link and a directory with one name could lead an older restic out of it."""
    (tmp_path / "outside").mkdir()
    link = {"name": "x", "type": "symlink", "linktarget": str(tmp_path / "outside")}
    directory = {"name": "x", "type": "dir", "entries": [{"name": "new", "type": "file"}]}
    entries = [{"name": "data", "type": "dir", "entries": [link, directory]}]
    snapshot_id = write_tree(target, entries)
    with pytest.raises(DrayError, match=r"twice|order|duplicate"):
        run(restore(open_repository(tmp_path, target), snapshot_id, tmp_path / "out"))
    assert not list((tmp_path / "outside").iterdir())
