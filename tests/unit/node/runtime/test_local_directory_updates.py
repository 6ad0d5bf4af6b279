"""A checkout's files reach a volume, and never replace what a container has written."""

from __future__ import annotations

import os
import shutil
import time

import pytest

from dray.cluster.directories import (
    Entry,
    EntryKind,
    Manifest,
    encode_frame_header,
    parse_manifest,
    select_contents,
)
from dray.compose.mounts.directory_plan import ShippedPath
from dray.deploy.directories import scan
from dray.deploy.directories.scan import DiskSource, ScanOptions, read_version
from dray.errors import FailedPrecondition, InvalidRequest, NotFound
from dray.node.volumes.local import merge
from dray.node.volumes.local.merge import VolumeDirectory, ensure_tree
from dray.node.volumes.local.store import CONTENT_TTL_S, MANIFEST_TTL_S, Upload, VersionStore

SQLITE = "SQLite format 3\0"


class Rig:
    """A checkout's `./conf`, a node's store, and the volume."""

    def __init__(self, root):
        self.local, self.volume = root / "checkout/conf", root / "volume"
        self.local.mkdir(parents=True)
        self.volume.mkdir()
        self.store = VersionStore(root / "store", "shop")
        self.directory = VolumeDirectory(self.store, str(self.volume), (0, 0))
        self.sent = []

    def upload(self, *, origin="a", key="./conf", parts=(), **options):
        """Store the checkout's version, in small pieces."""
        path = ShippedPath(str(self.local), key, parts=set(parts))
        version = read_version(
            DiskSource(), path, ScanOptions(str(self.local.parent), origin, **options)
        )
        contents = select_contents(version.manifest, self.store.list_missing(version.manifest))
        self.sent = sorted(os.path.basename(version.paths_by_content[d]) for d, _ in contents)
        stream = encode_frame_header(version.digest, len(version.encoded)) + version.encoded
        for digest, size_bytes in contents:
            stream += encode_frame_header(digest, size_bytes)
            stream += b"".join(DiskSource().read_pieces(version.paths_by_content[digest]))
        upload = Upload(self.store, version.digest)
        for start in range(0, len(stream), 37):
            upload.write(stream[start : start + 37])
        upload.close()
        return version

    def up(self, **options):
        """Upload and update."""
        directory = VolumeDirectory(self.store, str(self.volume), (0, 0))
        return directory.update(self.upload(**options).digest, is_dry_run=False)


@pytest.fixture
def rig(tmp_path):
    """An empty checkout and volume."""
    return Rig(tmp_path)


def write(root, files):
    """Write files by their relative paths."""
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def read(root):
    """Return the regular files by their relative paths."""
    files = (path for path in root.rglob("*") if path.is_file() and not path.is_symlink())
    return {str(path.relative_to(root)): path.read_text() for path in files}


def test_a_volume_starts_with_the_files_modes_and_links(rig):
    """A link is not followed; Git's files and pipes are left out."""
    write(rig.local, {"a": "1", "sub/run.sh": "2", "empty": "", ".git/HEAD": "x"})
    write(rig.local.parent, {"secret": "private"})
    (rig.local / "sub/run.sh").chmod(0o750)
    (rig.local / "out").symlink_to("../secret")
    (rig.local / "nothing").mkdir()
    os.mkfifo(rig.local / "pipe")
    rig.local.chmod(0o770)
    assert rig.directory.is_unfilled()
    rig.up()
    assert read(rig.volume) == {"a": "1", "sub/run.sh": "2", "empty": ""}
    assert sorted(os.listdir(rig.volume)) == ["a", "empty", "nothing", "out", "sub"]
    assert os.readlink(rig.volume / "out") == "../secret"
    assert rig.sent == ["a", "run.sh"]
    assert [p.stat().st_mode & 0o777 for p in (rig.volume, rig.volume / "sub/run.sh")] == [
        0o770,
        0o750,
    ]


def test_only_local_edits_are_sent_and_files_written_by_containers_are_kept(rig):
    """Only what has changed is sent."""
    write(rig.local, {"edited": "1", "theirs": "2", "removed": "3", "dropped": "4", "old/x": "5"})
    rig.up()
    write(rig.volume, {"theirs": "container", "upload": "container"})
    (rig.volume / "dropped").unlink()
    write(rig.local, {"edited": "new", "added/file": "6"})
    (rig.local / "removed").unlink()
    shutil.rmtree(rig.local / "old")
    assert rig.up().changed_count == 4
    assert rig.sent == ["edited", "file"]
    expected = {"edited": "new", "added/file": "6", "theirs": "container", "upload": "container"}
    assert read(rig.volume) == expected
    assert not (rig.volume / "old").exists()


@pytest.mark.parametrize("change", ["edit", "remove", "create", "link"])
def test_a_file_changed_on_both_sides_is_a_conflict_and_nothing_is_updated(rig, tmp_path, change):
    """Whatever the container did to the file; a planted link is not followed."""
    write(rig.local, {"other": "1"} | ({} if change == "create" else {"sub/both": "1"}))
    rig.up()
    write(rig.volume, {"sub/both": "container"})
    if change == "remove":
        (rig.volume / "sub/both").unlink()
    elif change == "link":
        write(tmp_path, {"host/both": "1"})
        shutil.rmtree(rig.volume / "sub")
        (rig.volume / "sub").symlink_to(tmp_path / "host")
    before = read(rig.volume), read(tmp_path / "host")
    write(rig.local, {"other": "2", "sub/both": "local"})
    assert rig.up().conflicts == ("sub/both",)
    assert (read(rig.volume), read(tmp_path / "host")) == before


def test_the_same_edit_on_both_sides_is_no_conflict(rig):
    """And later edits arrive again."""
    write(rig.local, {"a": "1"})
    rig.up()
    for root in (rig.local, rig.volume):
        write(root, {"a": "2"})
    assert not rig.up().conflicts
    write(rig.local, {"a": "3"})
    rig.up()
    assert read(rig.volume) == {"a": "3"}


def test_only_the_checkout_that_shipped_a_file_removes_it(rig):
    """Others lack what is not in version control."""
    write(rig.local, {"tracked": "1", "ignored": "2", "used": "3"})
    rig.up()
    write(rig.volume, {"used": "container"})
    (rig.local / "ignored").unlink()
    assert rig.up(origin="b").kept == ("ignored",)
    write(rig.local, {"ignored": "edited"})
    (rig.local / "used").unlink()
    assert rig.up().kept == ("used",)
    expected = {"tracked": "1", "ignored": "edited", "used": "container"}
    assert read(rig.volume) == expected
    for name in ("tracked", "ignored"):
        (rig.local / name).unlink()
    rig.up()
    assert read(rig.volume) == expected  # an empty directory removes nothing


def test_a_default_file_mode_from_another_checkout_does_not_change_the_mode(rig):
    """A fresh checkout must not make a key readable."""
    write(rig.local, {"key": "1"})
    (rig.local / "key").chmod(0o600)
    rig.up()
    for mode, origin, expected in ((0o640, "a", 0o640), (0o644, "b", 0o640), (0o644, "a", 0o644)):
        (rig.local / "key").chmod(mode)
        rig.up(origin=origin)
        assert (rig.volume / "key").stat().st_mode & 0o777 == expected


def test_database_files_are_sent_only_on_request_and_never_overwritten(rig):
    """A later deployment without the flag does not remove it."""
    data = {"pg/PG_VERSION": "17", "pg/base/1": "x", "app.db": SQLITE, "app.db-wal": "log"}
    write(rig.local, data | {"app.yml": "1"})
    assert len(rig.upload().data_paths) == 3
    rig.up()
    assert read(rig.volume) == {"app.yml": "1"}
    rig.up(sends_data=True)
    assert read(rig.volume) == data | {"app.yml": "1"}
    write(rig.local, {"app.db": f"{SQLITE}newer"})
    assert rig.up(sends_data=True).conflicts == ("app.db",)
    rig.up()
    assert read(rig.volume) == data | {"app.yml": "1"}


def test_a_mounted_file_is_updated_in_place(rig):
    """A container that mounts it would go on seeing the old one."""
    write(rig.local, {"a": "longer"})
    rig.up(parts=["a"])
    with (rig.volume / "a").open() as mounted:
        write(rig.local, {"a": "new"})
        rig.up(parts=["a"])
        assert mounted.read() == "new"


def test_a_rollback_restores_a_single_file(rig):
    """Its task names the earlier content, while the project has the later version."""
    write(rig.local, {"a": "good"})
    [(good, _)] = rig.upload().manifest.list_contents()
    rig.up()
    write(rig.local, {"a": "bad"})
    rig.up()
    latest = rig.upload().digest
    assert rig.store.derive_file_version(latest, "0" * 64) == latest
    rig.directory.update(rig.store.derive_file_version(latest, good), is_dry_run=False)
    assert read(rig.volume) == {"a": "good"}


def test_a_file_and_a_directory_replace_each_other(rig):
    """In one update."""
    write(rig.local, {"a": "1", "b/c": "2"})
    rig.up()
    (rig.local / "a").unlink()
    shutil.rmtree(rig.local / "b")
    write(rig.local, {"a/c": "1", "b": "2"})
    rig.up()
    assert read(rig.volume) == {"a/c": "1", "b": "2"}


def test_an_interrupted_update_is_completed_by_any_later_version(rig, monkeypatch):
    """The half-written version is no conflict."""
    write(rig.local, {"a": "1", "b": "2"})
    create = merge._create

    def fail_at_b(store, tree, location, entry, **options):
        if entry.path == "b":
            raise OSError(28, "No space left on device")
        create(store, tree, location, entry, **options)

    with monkeypatch.context() as patch:
        patch.setattr(merge, "_create", fail_at_b)
        with pytest.raises(FailedPrecondition, match="No space"):
            rig.up()
    assert rig.directory.is_unfilled()
    write(rig.local, {"a": "edited"})
    rig.up()
    assert read(rig.volume) == {"a": "edited", "b": "2"}


def test_a_baseline_upload_leaves_the_volume_unchanged_and_later_edits_apply(rig):
    """The server's files stay after a takeover."""
    write(rig.local, {"same": "1", "differs": "laptop", "extra": "x"})
    write(rig.volume, {"same": "1", "differs": "server"})
    rig.up(is_baseline=True)
    assert not rig.sent
    write(rig.local, {"same": "2"})
    rig.up()
    assert read(rig.volume) == {"same": "2", "differs": "server"}


def test_another_checkout_does_not_overwrite_a_file_that_an_import_has_read(rig):
    """A container may have written it before. Once both are equal, edits arrive."""
    write(rig.local, {"settings": "container"})
    write(rig.volume, {"settings": "container"})
    rig.up(origin="server", parts=["settings"], is_baseline=True)
    write(rig.local, {"settings": "from git"})
    assert rig.up(parts=["settings"]).conflicts == ("settings",)
    assert read(rig.volume) == {"settings": "container"}
    for text in ("container", "edited"):
        write(rig.local, {"settings": text})
        assert not rig.up(parts=["settings"]).conflicts
    assert read(rig.volume) == {"settings": "edited"}


def test_with_edited_since_only_files_changed_after_that_time_are_sent(rig, monkeypatch):
    """Its other files are older than the volume's."""
    write(rig.local, {"conf": "edited", "stale": "old", "removed": "old"})
    write(rig.volume, {"conf": "old", "stale": "container"})
    left_unix_s = time.time() - 100
    os.utime(rig.volume / "conf", (1, 1))
    status = DiskSource.read_status

    def read_status(self, path, **options):
        found = status(self, path, **options)
        return found if path.endswith("conf") else found._replace(changed_unix_s=1.0)

    monkeypatch.setattr(DiskSource, "read_status", read_status)
    rig.up(edited_since_unix_s=left_unix_s)
    assert read(rig.volume) == {"conf": "edited", "stale": "container"}


@pytest.mark.parametrize("origin", ["a", "laptop"])
def test_with_edited_since_an_unedited_file_is_not_removed(rig, monkeypatch, origin):
    """Its version lists only the edits, so it can remove only what such a version has sent."""
    write(rig.local, {"unedited": "1", "edited": "1"})
    rig.up(origin=origin)
    status = DiskSource.read_status

    def read_status(self, path, **options):
        found = status(self, path, **options)
        return found._replace(changed_unix_s=1.0) if path.endswith("unedited") else found

    monkeypatch.setattr(DiskSource, "read_status", read_status)
    write(rig.local, {"edited": "2", "added": "2"})
    assert not rig.up(edited_since_unix_s=100.0).kept
    assert read(rig.volume) == {"unedited": "1", "edited": "2", "added": "2"}
    (rig.local / "added").unlink()
    rig.up(edited_since_unix_s=100.0)
    assert read(rig.volume) == {"unedited": "1", "edited": "2"}


def test_a_subpath_is_created_but_refused_via_a_symlink_or_parent_directory(rig, tmp_path):
    """A container may have planted the link."""
    assert os.path.isdir(rig.directory.resolve_subpath("a/b", is_file=False))
    (rig.volume / "out").symlink_to(tmp_path)
    for subpath in ("out", "out/store", "../x"):
        with pytest.raises(FailedPrecondition):
            rig.directory.resolve_subpath(subpath, is_file=False)


def test_unused_versions_are_removed_but_not_mounted_trees(rig):
    """After a day without a request from the leader."""
    write(rig.local, {"a": "1"})
    digest = rig.upload(key="").digest
    tree = ensure_tree(rig.store, digest)
    later_unix_s = time.time() + CONTENT_TTL_S + 1
    rig.store.sweep(later_unix_s, [tree])
    assert read(rig.store.locate("trees", digest) / "files") == {"a": "1"}
    rig.store.sweep(later_unix_s, [])
    with pytest.raises(NotFound):
        ensure_tree(rig.store, digest)


def test_a_project_leaves_no_directory_once_its_manifests_have_expired(rig):
    """Previews come and go."""
    write(rig.local, {"a": "1"})
    ensure_tree(rig.store, rig.upload(key="").digest)
    assert rig.store.has_trees()
    rig.store.sweep(time.time() + CONTENT_TTL_S + 1, [])
    assert not rig.store.has_trees()
    assert [path.name for path in rig.store.directory.iterdir()] == ["manifests"]
    rig.store.sweep(time.time() + MANIFEST_TTL_S + 1, [])
    assert not rig.store.directory.exists()
    ensure_tree(rig.store, rig.upload(key="").digest)
    assert rig.store.has_trees()


def test_an_upload_refuses_content_that_does_not_match_its_manifest(rig):
    """Neither other contents nor altered ones."""
    write(rig.local, {"a": "1"})
    version = rig.upload()
    [(digest, _)] = version.manifest.list_contents()
    for frame in (encode_frame_header("0" * 64, 1), encode_frame_header(digest, 1) + b"2"):
        upload = Upload(rig.store, version.digest)
        with pytest.raises(InvalidRequest):
            upload.write(frame)
        upload.close()


@pytest.mark.parametrize("path", ["..", "/etc", "a/../b", "link/x", "missing/x", "a"])
def test_a_manifest_with_escaping_duplicate_or_parentless_paths_is_refused(path):
    """Neither by its names nor through a link."""
    entries = [Entry(name, EntryKind.DIRECTORY) for name in ("", "a", path)]
    entries.append(Entry("link", EntryKind.LINK, "/"))
    with pytest.raises(InvalidRequest):
        parse_manifest(Manifest(tuple(sorted(entries))).encode())


@pytest.mark.parametrize("limit", ["FILES_MAX", "BYTES_MAX"])
def test_a_directory_above_a_limit_is_refused(rig, monkeypatch, limit):
    """By its number of files, or by their size."""
    write(rig.local, {"a": "1", "b": "2", "c": "3"})
    monkeypatch.setattr(scan, limit, 2)
    with pytest.raises(FailedPrecondition, match="has more than"):
        rig.upload()


def test_a_revert_undoes_an_interrupted_update(rig, monkeypatch):
    """The volume must not pass for the earlier version while it has files of the later one."""
    first = {"a": "1", "removed": "2", "z": "3"}
    write(rig.local, first)
    rig.up()
    write(rig.local, {"a": "bad", "z": "bad"})
    (rig.local / "removed").unlink()
    create = merge._create

    def fail_at_z(store, tree, location, entry, **options):
        if entry.path == "z":
            raise OSError(28, "No space left on device")
        create(store, tree, location, entry, **options)

    with monkeypatch.context() as patch:
        patch.setattr(merge, "_create", fail_at_z)
        with pytest.raises(FailedPrecondition, match="No space"):
            rig.up()
    write(rig.volume, {"z": "container"})
    write(rig.local, first)
    assert not rig.up().conflicts
    assert read(rig.volume) == first | {"z": "container"}


@pytest.mark.parametrize("marker", [".gitkeep", ".gitignore", ".keep"])
def test_a_fresh_clone_at_the_same_path_removes_nothing(rig, marker):
    """Git keeps an empty directory only with such a file in it."""
    write(rig.local, {marker: "*", "upload": "the only copy"})
    rig.up()
    (rig.local / "upload").unlink()
    assert rig.up().kept == ("upload",)
    assert read(rig.volume) == {marker: "*", "upload": "the only copy"}


def test_a_mounted_file_that_is_replaced_after_its_check_is_not_written(rig, monkeypatch):
    """What takes its name could be a device of the node."""
    write(rig.local, {"a": "1"})
    rig.up(parts=["a"])
    write(rig.local, {"a": "2"})
    write(rig.volume, {"other": "container"})
    check = VolumeDirectory._check_untouched

    def check_and_swap(self, *arguments):
        check(self, *arguments)
        (rig.volume / "other").rename(rig.volume / "a")

    monkeypatch.setattr(VolumeDirectory, "_check_untouched", check_and_swap)
    with pytest.raises(FailedPrecondition, match="has just changed"):
        rig.up(parts=["a"])
    assert read(rig.volume) == {"a": "container"}


def test_a_read_only_tree_does_not_depend_on_the_umask_of_its_checkout(rig):
    """Another digest would replace its containers."""
    write(rig.local, {"a": "1"})
    digests = set()
    for umask in (0o022, 0o002):
        rig.local.chmod(0o777 & ~umask)
        (rig.local / "a").chmod(0o666 & ~umask)
        digests.add(rig.upload(key="").digest)
    assert len(digests) == 1
