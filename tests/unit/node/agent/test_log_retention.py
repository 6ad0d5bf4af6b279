"""A node keeps archived logs within their limits, fairly."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import SlotKey
from dray.node.agent.logs import core
from dray.node.agent.logs.core import ArchivedLog, LogRetention, parse_file_name, select_expired
from tests.support.clusters.node_agent import task_id


def a_log(name: str, removed_unix_s: int, size_bytes: int = 1) -> ArchivedLog:
    """Return a log of PROJECT/SERVICE."""
    slot = SlotKey(*name.split("/"), 1)
    log = ArchivedLog(slot, removed_unix_s, task_id(1), 3, "-run-" in name, 4, 5, 6)
    return replace(log, removed_unix_s=removed_unix_s, size_bytes=size_bytes)


def test_log_metadata_round_trips_through_the_file_name() -> None:
    """Other files are ignored."""
    log = a_log("shop/a.b_c-run-1", 7)
    assert parse_file_name(log.file_name, 7, 1) == log
    for name in ("deleted.json", log.file_name.removesuffix(".zst"), "a~b~c~d~e~f~g~h~i~j.zst"):
        assert parse_file_name(name, 7, 1) is None


def test_old_logs_expire_except_the_latest_runs_of_each_job() -> None:
    """A monthly job keeps its output."""
    web = [a_log("shop/web", 1), a_log("shop/web", 95)]
    runs = [a_log(f"shop/dump-run-{n}", n) for n in range(1, core.JOB_LOGS_KEPT + 2)]
    assert select_expired([*web, *runs], LogRetention(10), 100) == {web[0], runs[0]}


def test_logs_of_the_largest_service_of_the_largest_project_are_evicted_first() -> None:
    """Neither many services nor one noisy service displace older, smaller logs."""
    quiet = [a_log("bank/api", 1, 30), a_log("shop/db", 2, 5)]
    noisy = [a_log(f"shop/web{n % 3}", n, 10) for n in range(10, 16)]
    assert select_expired([*quiet, *noisy], LogRetention(bytes_max=65), 20) == set(noisy[:3])


def test_the_file_count_limit_evicts_a_crash_loops_logs_before_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The number of files has a limit, too."""
    monkeypatch.setattr(core, "LOGS_MAX", 4)
    crashes = [a_log("shop/web", n) for n in range(10, 15)]
    assert select_expired([a_log("shop/db", 1, 99), *crashes], LogRetention(), 20) == set(
        crashes[:2]
    )
