"""The restore of docs/guides/external-etcd.md works with the tools of each etcd."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.lab.etcd import EtcdCluster
from tests.lab.process import program_path

PAGE = Path(__file__).parents[3] / "docs/guides/external-etcd.md"
# etcd 3.6 has taken the restore out of etcdctl, and says this.
WITHOUT_RESTORE = "#!/bin/sh\necho 'Error: unknown flag: --data-dir' >&2\nexit 1\n"


@pytest.mark.parametrize("has_etcdutl", [False, True], ids=["etcd 3.4", "etcd 3.6"])
def test_the_documented_etcd_restore_command_works(tmp_path: Path, has_etcdutl: bool) -> None:
    """The command as it stands there, with other paths, makes a member's data of a snapshot."""
    found = re.search(r"^ *(\S.* snapshot restore FILE (?:.*\\\n)*.*)$", PAGE.read_text(), re.M)
    assert found is not None
    tools = tmp_path / "tools"
    tools.mkdir()
    real = shutil.which("etcdctl", path=program_path())
    assert real is not None
    (tools / "etcdutl" if has_etcdutl else tools / "etcdctl").symlink_to(real)
    if has_etcdutl:
        (tools / "etcdctl").write_text(WITHOUT_RESTORE)
        (tools / "etcdctl").chmod(0o755)
    with EtcdCluster(1, tmp_path / "etcd") as etcd:
        etcd.snapshot_save(tmp_path / "snapshot")
    data = tmp_path / "restored"
    command = found[1].replace("FILE", str(tmp_path / "snapshot"))
    command = command.replace("/var/lib/etcd/default", str(data))
    environment = {**os.environ, "PATH": f"{tools}:/bin", "ETCDCTL_API": "3"}
    subprocess.run(["/bin/sh", "-c", command], env=environment, check=True, capture_output=True)
    assert (data / "member" / "snap" / "db").exists()
