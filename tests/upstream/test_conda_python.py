"""dray works on conda-forge's Python, which is built without the pidfd functions."""

from __future__ import annotations

import importlib
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.lab.lease_expiry import check_lease_expiry
from tests.lab import Host, releases, upstream

pytestmark = pytest.mark.timeout(600)

PLATFORM_MODULES = ("errno", "fcntl", "os", "select", "signal", "socket", "time")
PRINT_MISSING = """
import importlib, sys
for name in sys.argv[1:]:
    module, attribute = name.split(".")
    if not hasattr(importlib.import_module(module), attribute):
        print(name)
"""


@pytest.fixture
def python() -> Path:
    """Return conda-forge's interpreter."""
    return upstream.build_conda_python()


def test_conda_python_has_every_platform_function_that_dray_uses(python: Path) -> None:
    """Which ones a Python has depends on the system on which it was built."""
    pattern = re.compile(rf"(?<![\w.`])({'|'.join(PLATFORM_MODULES)})\.(\w+)")
    used = {
        f"{module}.{attribute}"
        for package in ("cli", "docker_api", "dray", "host", "node", "scheduler")
        for file in (releases.CHECKOUT / package).rglob("*.py")
        for module, attribute in pattern.findall(file.read_text())
        if hasattr(importlib.import_module(module), attribute)  # not a variable of that name
    }
    assert "os.setxattr" in used
    argv = [python, "-c", PRINT_MISSING, *sorted(used | {"os.pidfd_open"})]
    assert subprocess.check_output(argv, text=True, timeout=60).split() == ["os.pidfd_open"]
    assert "os.pidfd_open" not in used


def test_the_singleton_guard_stops_a_container_when_its_lease_expires(
    python: Path, host: Host, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The guard process runs on the daemon's interpreter."""
    monkeypatch.setattr(sys, "executable", str(python))
    check_lease_expiry(host, tmp_path)
