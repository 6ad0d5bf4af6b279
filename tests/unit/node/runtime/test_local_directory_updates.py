"""A checkout's files reach a volume, and never replace what a container has written."""

from __future__ import annotations

import os
import shutil
import time
from dataclasses import replace

import pytest

from dray.cluster.directories import (
    RECOVERY_DAYS,
    Entry,
    EntryKind,
    Manifest,
    encode_frame_header,
    parse_manifest,
)
from dray.deploy.directories import scan
from dray.deploy.directories.modes import find_uniform_mode
from dray.errors import FailedPrecondition, InvalidRequest, NotFound
from dray.node.volumes.local import merge
from dray.node.volumes.local.files import ensure_tree
from dray.node.volumes.local.merge import VolumeDirectory
from dray.node.volumes.local.records import Versions, VolumeRecords
from dray.node.volumes.local.store import CONTENT_TTL_S, MANIFEST_TTL_S, Upload
from tests.support.local_directories import Rig, read, write

SQLITE = "SQLite format 3\0"


@pytest.fixture
def rig(tmp_path):
    """An empty checkout and volume."""
    return Rig(tmp_path)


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


@pytest.mark.parametrize("change", ["edit", "create", "link"])
def test_a_file_changed_on_both_sides_is_a_conflict_and_nothing_is_updated(rig, tmp_path, change):
    """Whatever the container did to the file; a planted link is not followed."""
    write(rig.local, {"other": "1"} | ({} if change == "create" else {"sub/both": "1"}))
    rig.up()
    write(rig.volume, {"sub/both": "container"})
    if change == "link":
        write(tmp_path, {"host/both": "1"})
        shutil.rmtree(rig.volume / "sub")
        (rig.volume / "sub").symlink_to(tmp_path / "host")
    before = read(rig.volume), read(tmp_path / "host")
    write(rig.local, {"other": "2", "sub/both": "local"})
    assert rig.up().conflicts == ("sub/both",)
    assert (read(rig.volume), read(tmp_path / "host")) == before


def test_equal_content_gives_no_right_to_replace_a_file(rig):
    """A user gives it, once; then later edits arrive again."""
    write(rig.local, {"a": "1"})
    rig.up()
    for root in (rig.local, rig.volume):
        write(root, {"a": "container"})
    assert not rig.up().conflicts
    write(rig.local, {"a": "3"})
    assert rig.up().conflicts == ("a",)
    assert rig.up(overwrite=["a"]).replaced.paths == ("a",)
    write(rig.local, {"a": "4"})
    rig.up()
    assert read(rig.volume) == {"a": "4"}
    assert rig.list_recoverable() == {("a", "container"), ("a", "3")}


@pytest.mark.parametrize("overwrite", [(), ("",)])
def test_uploads_that_were_fetched_and_tidied_away_stay(rig, overwrite):
    """Not even the permission to overwrite them lets dray remove them."""
    write(rig.local, {"logo": "1"})
    rig.up()
    for root in (rig.volume, rig.local):
        write(root, {"2027/photo": "upload"})
        (root / "spool").mkdir()
    rig.up(overwrite)
    shutil.rmtree(rig.local / "2027")
    (rig.local / "spool").rmdir()
    assert rig.up().kept == ("2027/photo",)
    assert read(rig.volume) == {"logo": "1", "2027/photo": "upload"}
    assert (rig.volume / "spool").is_dir()


def test_a_record_without_writers_keeps_every_file(rig):
    """Commit 70e288b2 recorded only the versions."""
    files = {"edited": "1", "removed": "2"}
    for root in (rig.local, rig.volume):
        write(root, files)
    versions = Versions({"a": rig.upload().digest})
    VolumeRecords(rig.store, str(rig.volume), "volume").write_versions(versions)
    (rig.local / "removed").unlink()
    assert rig.up().kept == ("removed",)
    write(rig.local, {"edited": "new"})
    assert rig.up().conflicts == ("edited",)
    assert read(rig.volume) == files


def test_files_that_a_container_has_changed_or_removed_are_named_until_overwritten(rig):
    """Also when the checkout is unchanged. A database and its stand-in never replace a file."""
    write(rig.local, {"changed": "1", "removed": "2", "app.db": "", "sent.db": SQLITE})
    rig.up(sends_data=True)
    data = {"app.db": f"{SQLITE}rows", "sent.db": f"{SQLITE}rows"}
    write(rig.volume, {"changed": "container"} | data)
    (rig.volume / "removed").unlink()
    assert rig.up().differing.paths == ("changed", "removed")
    rig.up(overwrite=[""])
    assert rig.up(overwrite=[""], sends_data=True).conflicts == ("sent.db",)
    assert read(rig.volume) == {"changed": "1", "removed": "2"} | data


def test_the_permission_to_overwrite_takes_no_right_away(rig):
    """A file that dray wrote still gives way to a directory."""
    write(rig.local, {"conf": "1"})
    rig.up()
    (rig.local / "conf").unlink()
    write(rig.local, {"conf/main": "2"})
    assert not rig.up(overwrite=[""]).conflicts
    assert read(rig.volume) == {"conf/main": "2"}


def test_the_permission_to_overwrite_ends_when_a_container_writes_again(rig):
    """The deployment may have failed after it was given."""
    write(rig.local, {"a": "local"})
    write(rig.volume, {"a": "first"})
    rig.directory.update(rig.upload().digest, is_dry_run=False, overwrite=["a"])
    write(rig.volume, {"a": "later"})
    assert rig.up().conflicts == ("a",)


def test_replaced_and_removed_files_can_be_recovered_for_the_stated_time(rig):
    """The report names them, and their place."""
    write(rig.local, {"a": "1", "sub/b": "2"})
    rig.up()
    write(rig.local, {"a": "new", "c": "3"})
    (rig.local / "sub/b").unlink()
    report = rig.up()
    named = (report.added.paths, report.replaced.paths, report.removed.paths)
    assert named == (("c",), ("a",), ("sub/b",))
    end_unix_s = time.time() + RECOVERY_DAYS * 86_400
    rig.store.sweep(end_unix_s - 3600, [])
    assert rig.list_recoverable() == {("a", "1"), ("sub/b", "2")}
    assert os.listdir(report.recovery_path)
    rig.store.sweep(end_unix_s + 3600, [])
    assert not os.path.exists(report.recovery_path)


def test_a_start_after_a_restore_does_not_remove_the_restored_files_again(rig, tmp_path):
    """They may be what the user has restored the volume for."""
    write(rig.local, {"a": "1", "photo": "2"})
    rig.up()
    shutil.copytree(rig.volume, tmp_path / "backup")
    (rig.local / "photo").unlink()
    assert rig.up().removed.paths == ("photo",)
    shutil.rmtree(rig.volume)
    shutil.copytree(tmp_path / "backup", rig.volume)
    rig.directory.update(rig.upload().digest, is_dry_run=False)
    assert read(rig.volume) == {"a": "1", "photo": "2"}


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


@pytest.mark.parametrize("umask", [0, 0o027, 0o077])
def test_the_umask_of_another_checkout_changes_nothing(rig, umask):
    """Production must become neither writable for all, nor unreadable."""
    write(rig.local, {"a": "1"})
    rig.up()
    rig.local.chmod(0o777 & ~umask)
    (rig.local / "a").chmod(0o666 & ~umask)
    assert [rig.up(origin=origin).changed_count for origin in ("ci", "ci")] == [0, 0]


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
    create = merge.create_entry

    def fail_at_b(store, tree, location, entry, **options):
        if entry.path == "b":
            raise OSError(28, "No space left on device")
        create(store, tree, location, entry, **options)

    with monkeypatch.context() as patch:
        patch.setattr(merge, "create_entry", fail_at_b)
        with pytest.raises(FailedPrecondition, match="No space"):
            rig.up()
    assert rig.directory.is_unfilled()
    write(rig.local, {"a": "edited"})
    rig.up()
    assert read(rig.volume) == {"a": "edited", "b": "2"}


def test_a_baseline_upload_leaves_the_volume_unchanged_and_tells_edits_from_differences(rig):
    """The server's files stay after a takeover."""
    write(rig.local, {"same": "1", "differs": "laptop", "extra": "x"})
    write(rig.volume, {"same": "1", "differs": "server"})
    rig.up(is_baseline=True)
    assert not rig.sent
    write(rig.local, {"same": "2"})
    assert rig.up().conflicts == ("same",)
    assert rig.up(overwrite=["same"]).differing.paths == ("differs", "extra")
    assert read(rig.volume) == {"same": "2", "differs": "server"}


def test_another_checkout_does_not_overwrite_a_file_that_an_import_has_read(rig):
    """A container may have written it before."""
    write(rig.local, {"settings": "container"})
    write(rig.volume, {"settings": "container"})
    rig.up(origin="server", parts=["settings"], is_baseline=True)
    write(rig.local, {"settings": "from git"})
    assert rig.up(parts=["settings"]).conflicts == ("settings",)
    assert read(rig.volume) == {"settings": "container"}


def test_an_older_clients_version_of_a_retired_directory_changes_nothing(rig):
    """Its files are older than the volume's."""
    write(rig.local, {"a": "1", "b": "2"})
    rig.up()
    write(rig.local, {"a": "old"})
    (rig.local / "b").unlink()
    manifest = replace(rig.upload().manifest, edited_since_unix_s=100.0)
    rig.store.locate("manifests", "0" * 64).write_bytes(manifest.encode())
    assert rig.directory.update("0" * 64, is_dry_run=False).conflicts == ("a",)
    assert read(rig.volume) == {"a": "1", "b": "2"}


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
    create = merge.create_entry

    def fail_at_z(store, tree, location, entry, **options):
        if entry.path == "z":
            raise OSError(28, "No space left on device")
        create(store, tree, location, entry, **options)

    with monkeypatch.context() as patch:
        patch.setattr(merge, "create_entry", fail_at_z)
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


@pytest.mark.parametrize(("origin", "deployed_mode"), [("ci", 0o600), ("ci", 0o755), ("a", 0o777)])
def test_a_checkout_without_modes_changes_none_in_a_volume(rig, origin, deployed_mode):
    """Neither by an edit, nor after it has sent 777 itself; its new files get the usual modes."""
    write(rig.local, {"a": "1"})
    (rig.local / "a").chmod(deployed_mode)
    rig.up(origin=origin)
    write(rig.local, {"a": "2", "d/my.cnf": "[mysqld]", "run": "#!/bin/sh", "d/.DS_Store": "x"})
    for path in (rig.local, *rig.local.rglob("*")):
        path.chmod(0o777)
    rig.up(uniform_mode=0o777)
    modes = {path.name: path.stat().st_mode & 0o777 for path in rig.volume.rglob("*")}
    assert modes == {"a": deployed_mode, "d": 0o755, "my.cnf": 0o644, "run": 0o755}
    assert read(rig.volume)["a"] == "2"


def test_litter_is_sent_if_a_service_mounts_it(rig):
    """To name a file is to ask for it."""
    write(rig.local, {"desktop.ini": "1", "Thumbs.db": "2"})
    rig.up(parts=["desktop.ini"])
    assert read(rig.volume) == {"desktop.ini": "1"}


def test_an_executable_compose_file_in_a_repository_with_modes_hides_none(tmp_path):
    """Git's own files tell a file system without modes from a mode that was committed."""
    write(tmp_path, {"docker/compose.yaml": "", ".git/HEAD": ""})
    (tmp_path / "docker/compose.yaml").chmod(0o755)
    assert find_uniform_mode(str(tmp_path / "docker")) == 0
    (tmp_path / ".git/HEAD").chmod(0o755)
    assert find_uniform_mode(str(tmp_path / "docker")) == 0o755
