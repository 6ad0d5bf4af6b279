"""Tests backups to a real S3 server, with Debian's restic and with a current one."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.lab import upstream
from tests.support.servers.restic import (
    S3_KEYS,
    back_up,
    build_bundled_restic,
    fail,
    open_repository,
    restore,
    run,
    run_s3_server,
)


@pytest.fixture
def bucket_url(tmp_path):
    """Run SeaweedFS on loopback."""
    with run_s3_server(upstream.build("restic-0.18") / "weed", tmp_path) as url:
        yield url


@pytest.mark.timeout(600)
def test_current_restic_restores_an_s3_backup_made_by_debians_restic(
    tmp_path, monkeypatch, bucket_url
):
    """Debian's restic writes, and the current one reads."""
    (tmp_path / "volume").mkdir()
    (tmp_path / "volume/file").write_text("data")
    repository = open_repository(tmp_path, bucket_url, **S3_KEYS)
    assert run(repository.initialize("extra"))
    snapshot_id = run(back_up(repository, tmp_path / "volume")).snapshot_id
    for index in range(2):
        wrong = open_repository(tmp_path, bucket_url, **S3_KEYS | {"s3_secret_key": "wrong"})
        fail(wrong.list_snapshots([]), "access-denied")
        fail(open_repository(tmp_path, f"{bucket_url}/x", **S3_KEYS).prune(), "no-repository")
        repository = open_repository(tmp_path, bucket_url, "extra", **S3_KEYS)
        restored = run(restore(repository, snapshot_id, tmp_path / f"out{index}"))
        assert (restored / "file").read_text() == "data"
        monkeypatch.setenv("PATH", str(upstream.build("restic-0.18")), prepend=os.pathsep)


@pytest.mark.timeout(3600)  # the first run compiles it
@pytest.mark.parametrize("source", ["bundle", "restic-0.18"])
def test_a_restic_that_can_repair_passes_the_tests_of_damage(monkeypatch, source):
    """Debian's cannot, so the integration layer tests only its refusal. 0.18 is the oldest."""
    directory = build_bundled_restic() if source == "bundle" else upstream.build(source)
    monkeypatch.setenv("PATH", str(directory), prepend=os.pathsep)
    tests = Path(__file__).parents[1] / "integration/restic/test_damage.py"
    subprocess.run((sys.executable, "-m", "pytest", tests), check=True)
