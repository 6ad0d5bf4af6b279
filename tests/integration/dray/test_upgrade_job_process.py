"""The upgrade job is a process of its own, which imports none of the daemons."""

import subprocess
import sys

PROGRAM = """
import sys
from pathlib import Path
from dray.machine import upgrade_job as module
job = module.UpgradeJob(Path(sys.argv[1]))
job.directory.mkdir(parents=True)
(job.directory / "report").write_bytes(module.to_bytes(module.UpgradeReport(problem="stored")))
print(job.read_report().problem)
"""


def test_a_new_process_reads_the_report(tmp_path):
    """In the tests' process, other imports would hide a message that the codec does not know."""
    output = subprocess.check_output([sys.executable, "-c", PROGRAM, tmp_path], text=True)
    assert output == "stored\n"
