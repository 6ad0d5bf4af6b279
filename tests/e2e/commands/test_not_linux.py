"""The everyday commands work without what only Linux has, as on macOS."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import pytest

from tests.e2e.cluster import Cluster
from tests.lab.bundle import find_python
from tests.support import run_as_on_macos

COMPOSE: Final = """
name: shop
services:
  web:
    image: dray-test/web:1
    volumes: ["./page.txt:/www/page.txt:ro"]
"""


@pytest.mark.timeout(300)
def test_up_ps_exec_cp_logs_and_down_work_on_simulated_macos(
    cluster: Cluster, tmp_path: Path
) -> None:
    """Each command exits with 0, or `exec` raises."""
    (tmp_path / "compose.yaml").write_text(COMPOSE)
    (tmp_path / "page.txt").write_text("hello")

    def dray(command: str) -> str:
        arguments = [find_python(), run_as_on_macos.__file__, *command.split()]
        host = cluster.lab.host(1)
        return host.exec(arguments, timeout_s=120, environment=cluster.access, cwd=tmp_path).stdout

    dray("up")
    assert "running" in dray("ps")
    assert "ready" in dray("node ls")
    assert dray("exec -T web cat /www/page.txt") == "hello"
    dray("cp web:/www/page.txt copy.txt")
    assert (tmp_path / "copy.txt").read_text() == "hello"
    dray("logs web")
    dray("down")
