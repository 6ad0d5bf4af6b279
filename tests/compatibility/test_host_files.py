"""The settings, the context and the backups of an earlier commit still open."""

from __future__ import annotations

import asyncio
import json
import shutil
import time
from pathlib import Path

import pytest

from dray.cli.workflows.storage.local_backups import read_manifest_entries, verify_backup_file
from dray.cluster.backup_tags import format_tags
from dray.host.layout import HostLayout
from dray.host.store.bolt import open_database
from dray.host.store.database import database_file
from dray.host.store.restore import restore_backup
from tests.compatibility import stored_data_reader
from tests.support.servers.restic import open_repository, restore

ARCHIVES = sorted(Path(__file__).parent.glob("format_*/host.tar.gz"))
PASSPHRASE = "correct horse battery"


@pytest.fixture(params=ARCHIVES, ids=lambda path: path.parent.name)
def archive(request, tmp_path):
    """Unpack a recording into `tmp_path`."""
    shutil.unpack_archive(request.param, tmp_path, filter="data")
    return request.param


def test_settings_and_contexts_read_unchanged(archive, tmp_path):
    """The daemons and the command take the files to mean what they meant then."""
    then = json.loads(archive.with_name("settings.json").read_text())
    assert then["client with context"]["context"]["role"] == "admin"
    now = stored_data_reader.read_settings(tmp_path)
    assert list(stored_data_reader.changed(then, now, "")) == []


@pytest.mark.usefixtures("archive")
def test_a_saved_state_is_restored(tmp_path):
    """The restored etcd has the project; tests/upstream/upgrades also starts a cluster from it."""
    layout, file = HostLayout(tmp_path / "new"), tmp_path / "backups/cluster.backup"
    restore_backup(
        file, PASSPHRASE, layout, name="new", address="127.0.0.1", now_unix_s=time.time()
    )
    assert len(layout.secrets_key_file.read_bytes()) == 32
    with open_database(database_file(layout.etcd_data_directory)) as database:
        assert any(b"/projects/shop" in row for row in database.read_bucket(b"key").values())


@pytest.mark.usefixtures("archive")
async def test_a_volume_is_restored_from_its_repository(tmp_path):
    """The backup is found by today's tags."""
    repository = open_repository(tmp_path, tmp_path / "backups/restic", PASSPHRASE)
    (snapshot,) = await repository.list_snapshots(format_tags(kind="volume", project="shop"))
    restored = await restore(repository, snapshot.snapshot_id, tmp_path / "restored")
    assert await asyncio.to_thread((restored / "link").read_text) == "kept\n"


@pytest.mark.usefixtures("archive")
def test_the_archive_of_a_volume_is_complete(tmp_path):
    """`dray volume restore` checks this before it changes anything."""
    file = tmp_path / "backups/data.tar"
    backup = verify_backup_file(file)
    assert (backup.content_bytes, backup.has_checksum) == (len("kept\n"), True)
    kinds = [entry.kind.name for entry in read_manifest_entries(file)]
    assert kinds == ["DIRECTORY", "SYMLINK", "FILE"]
