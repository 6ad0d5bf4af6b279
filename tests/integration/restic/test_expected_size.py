"""Tests how a node measures a volume and its earlier backups."""

import os

from dray.cluster.backup_jobs import BackupSource
from dray.node.features.volumes.backups.save import find_expected_bytes, measure_directory
from tests.support.servers.restic import create_repository, open_repository, run


def test_expected_size_without_a_size_tag_matches_the_measured_directory(tmp_path):
    """Earlier releases made such backups. Links add nothing, and neither do holes."""
    data = tmp_path / "data"
    (data / "deep").mkdir(parents=True)
    (data / "deep/file").write_bytes(os.urandom(5_000))
    os.link(data / "deep/file", data / "hard")
    (data / "soft").symlink_to(tmp_path)
    repository = open_repository(tmp_path, create_repository(tmp_path / "target"))
    source = BackupSource("data", ("dray", "kind=volume", "volume=data"))
    options = {"tags": source.tags, "host": "h", "unix_s": 1, "on_progress": lambda *_: None}
    run(repository.back_up(str(data), **options))
    snapshots = run(repository.list_snapshots(()))
    assert run(find_expected_bytes(repository, snapshots, source, ("1",))) == 5_000
    assert measure_directory(str(data)) == 5_000
    (data / "sparse").touch()
    os.truncate(data / "sparse", 10**9)
    assert measure_directory(str(data)) < 10_000
