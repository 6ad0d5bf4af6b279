"""dray's source needs nothing that the bundle's Python or its packages lack."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from dray.bundle.builder.assemble import write_source
from dray.bundle.builder.go_toolchain import find_local_platform
from dray.bundle.builder.runtime import build_runtime
from dray.bundle.builder.tree import SITE_PACKAGES, list_files
from dray.bundle.builder.workspace import Workspace

MISTAKES = """
import os as system
def sync():
    import sqlite3
    from signal import pidfd_send_signal
    system.memfd_create("")
"""


@pytest.mark.timeout(600)
def test_the_source_uses_no_module_or_name_that_the_bundled_python_lacks(tmp_path):
    """Only the mistakes that are added here are found."""
    runtime = build_runtime(Workspace(os.environ, print), find_local_platform()[1])
    bundle = shutil.copytree(runtime, tmp_path / "bundle")
    write_source("1.0", bundle)
    names = list_files(bundle)
    assert len({name.casefold() for name in names}) == len(names)  # macOS ignores case
    (bundle / SITE_PACKAGES / "dray/mistakes.py").write_text(MISTAKES)
    command = [bundle / "bin/python", "-B", Path(__file__).with_name("missing_python_apis.py")]
    assert subprocess.check_output(command, text=True).splitlines() == [
        "mistakes.py: os.memfd_create",
        "mistakes.py: signal.pidfd_send_signal",
        "mistakes.py: sqlite3",
    ]
