"""A real application is no worse off under dray than under Compose, in one short seed."""

import json
import sys
from pathlib import Path

import pytest

from tests.lab.bundle import CHECKOUT
from tests.lab.process import run

# No step of this seed takes a node away, so none has a result that depends on timing.
SEED = "5554"
STEPS = "import,good_release,crash,host_job,other_checkout"
TIMEOUT_S = 900  # the first run builds the image


@pytest.mark.timeout(TIMEOUT_S + 60)
def test_short_seed_finds_no_fault(tmp_path: Path) -> None:
    """Radicale keeps every event through an import, a release, a crash and a teammate's `up`."""
    command = [sys.executable, "-m", "benchmarks.applications", "--application", "radicale"]
    flags = ["--seed", SEED, "--steps", "5", "--light", "--logs", tmp_path]
    result = run([*command, *flags], check=False, timeout_s=TIMEOUT_S, cwd=CHECKOUT)

    assert result.returncode == 0, result.stderr + result.stdout
    verdict = json.loads(result.stdout)
    assert STEPS in verdict["command"]
    assert verdict["writes_read"]["radicale"] >= 10  # one before and one after each step
    assert verdict["accepted"] == []
