"""Tests backups to a real S3 server, with Debian's restic and with a current one."""

import json
import os
import subprocess
import sys

import pytest

from dray.bundle.builder.go_programs import build_go_programs
from dray.bundle.builder.go_toolchain import find_local_platform
from dray.bundle.builder.workspace import Workspace
from tests.integration.restic import test_damage
from tests.lab import upstream
from tests.support.servers.restic import back_up, fail, open_repository, restore, run

PORT = 23_810  # and the next three; SeaweedFS also listens 10,000 above each
KEYS = {"s3_access_key": "access-1", "s3_secret_key": "secret-1"}


@pytest.fixture
def bucket_url(tmp_path):
    """Run SeaweedFS on loopback."""
    login = {"accessKey": KEYS["s3_access_key"], "secretKey": KEYS["s3_secret_key"]}
    identity = {"name": "dray", "credentials": [login], "actions": ["Admin"]}
    (tmp_path / "s3.json").write_text(json.dumps({"identities": [identity]}))
    options = (
        "server -dir=. -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -master.peers=none "
        f"-master.port={PORT} -volume.port={PORT + 1} -filer.port={PORT + 2} -s3.port={PORT + 3} "
        "-s3 -s3.port.iceberg=0 -s3.config=s3.json -master.volumeSizeLimitMB=16 -volume.max=50"
    )
    command = (upstream.build("restic-0.18") / "weed", *options.split())
    with subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.PIPE, text=True) as server:
        try:
            assert any("Start Seaweed S3 API" in line for line in server.stderr)
            yield f"s3:http://127.0.0.1:{PORT + 3}/bucket"
        finally:
            server.kill()


@pytest.mark.timeout(600)
def test_current_restic_restores_an_s3_backup_made_by_debians_restic(
    tmp_path, monkeypatch, bucket_url
):
    """Debian's restic writes, and the current one reads."""
    (tmp_path / "volume").mkdir()
    (tmp_path / "volume/file").write_text("data")
    repository = open_repository(tmp_path, bucket_url, **KEYS)
    assert run(repository.initialize("extra"))
    snapshot_id = run(back_up(repository, tmp_path / "volume")).snapshot_id
    for index in range(2):
        wrong = open_repository(tmp_path, bucket_url, **KEYS | {"s3_secret_key": "wrong"})
        fail(wrong.list_snapshots([]), "access-denied")
        fail(open_repository(tmp_path, f"{bucket_url}/x", **KEYS).prune(), "no-repository")
        repository = open_repository(tmp_path, bucket_url, "extra", **KEYS)
        restored = run(restore(repository, snapshot_id, tmp_path / f"out{index}"))
        assert (restored / "file").read_text() == "data"
        monkeypatch.setenv("PATH", str(upstream.build("restic-0.18")), prepend=os.pathsep)


@pytest.mark.timeout(3600)  # the first run compiles it
@pytest.mark.parametrize("source", ["bundle", "restic-0.18"])
def test_a_restic_that_can_repair_passes_the_tests_of_damage(monkeypatch, source):
    """Debian's cannot, so the integration layer tests only its refusal. 0.18 is the oldest."""
    if source == "bundle":
        modules = build_go_programs(Workspace(os.environ, print), find_local_platform()[1])
        directory = next(path for module in modules for path in module.glob("bin"))
    else:
        directory = upstream.build(source)
    monkeypatch.setenv("PATH", str(directory), prepend=os.pathsep)
    subprocess.run((sys.executable, "-m", "pytest", test_damage.__file__), check=True)
