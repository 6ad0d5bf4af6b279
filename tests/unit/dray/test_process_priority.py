"""Daemons outrank containers, and their helpers do not."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from dray.utils.priority import (
    BULK_NICENESS,
    HELPER_OOM_SCORE,
    wrap_as_helper,
    wrap_with_parent_death_signal,
)

REPORT = ("sh", "-c", "nice; cat /proc/self/oom_score_adj")
DAEMON = """
import os, pathlib, sys
from dray.utils import priority
os.getpriority = lambda *_: int(sys.argv[2])
os.setpriority = lambda which, who, niceness: print(niceness)
priority.raise_daemon_priority(pathlib.Path(sys.argv[1]))
"""


@pytest.mark.parametrize(
    ("score", "niceness", "has_session", "expected"),
    [
        ("0", 0, True, ("-900", "-5", "-10")),
        ("0", 0, False, ("-900", "-5", "0")),  # the session is a user's shell
        ("-500", 5, True, ("-500", "", "0")),  # an operator has chosen
    ],
)
def test_a_daemon_lowers_its_oom_score_and_niceness_unless_already_set(
    tmp_path, score, niceness, has_session, expected
):
    """Its OOM score, its nice value, and that of its own session."""
    (tmp_path / "oom_score_adj").write_text(score)
    (tmp_path / "autogroup").write_text("0")
    argv = (sys.executable, "-c", DAEMON, str(tmp_path), str(niceness))
    printed = subprocess.check_output(argv, text=True, start_new_session=has_session).strip()
    score, session = ((tmp_path / name).read_text() for name in ("oom_score_adj", "autogroup"))
    assert (score, printed, session) == expected


@pytest.mark.parametrize(("is_bulk", "niceness"), [(True, BULK_NICENESS), (False, 0)])
def test_a_helper_process_gets_a_high_oom_score_and_is_niced_if_bulk(is_bulk, niceness):
    """It is never promoted, and is killed before a container."""
    printed = subprocess.check_output(wrap_as_helper(REPORT, is_bulk=is_bulk)).split()
    assert int(printed[0]) == max(niceness, os.nice(0))
    assert int(printed[1]) >= HELPER_OOM_SCORE


def test_a_missing_program_is_not_wrapped():
    """Its caller reports why it cannot be started."""
    assert wrap_as_helper(("/no/such/program", "x")) == ("/no/such/program", "x")


@pytest.mark.parametrize(
    ("unit", "script", "expected"),
    [
        ("dray-node", "true", ["--property=CPUWeight=50", "--expand-environment=no", "--"]),
        ("dray-node", 'case "$*" in *expand*) exit 1; esac', ["--property=CPUWeight=50", "--"]),
        ("dray-node", "false", []),
        ("dray-scheduler", "true", []),
    ],
)
def test_bulk_helpers_are_wrapped_in_systemd_run_if_it_works(
    tmp_path, monkeypatch, unit, script, expected
):
    """With a current systemd, an old one, and one that refuses."""
    (tmp_path / "cgroup").write_text(f"0::/system.slice/{unit}.service\n")
    (tmp_path / "systemd-run").write_text(f"#!/bin/sh\n{script}\n")
    (tmp_path / "systemd-run").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert list(wrap_as_helper(("/bin/sh",), proc=tmp_path)[6:-1]) == expected
    assert wrap_as_helper(("/bin/sh",), is_bulk=False, proc=tmp_path) == ("/bin/sh",)


def test_setpriv_is_skipped_if_it_lacks_pdeathsig(tmp_path, monkeypatch):
    """Otherwise no wrapped program would start."""
    assert "--pdeathsig" in wrap_with_parent_death_signal(["restic"], "INT")
    (tmp_path / "setpriv").write_text("#!/bin/sh\nexit 1\n")
    (tmp_path / "setpriv").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert wrap_with_parent_death_signal(["restic"], "INT") == ("restic",)
