"""Suppressed failures are logged, and their repetitions are limited."""

from __future__ import annotations

from unittest.mock import Mock, call

import pytest

from dray.daemon import failures
from dray.daemon.failures import log_failure
from dray.errors import DrayError, Unavailable


def test_a_repeated_failure_is_logged_once_per_interval_and_hides_no_other(monkeypatch) -> None:
    """A loop polls every few seconds."""
    log, clock = Mock(), Mock()
    monkeypatch.setattr(failures, "SystemClock", lambda: clock)
    monkeypatch.setattr(failures, "_logged_at_s", {})
    for now_s in (0, 2, 59, 60):
        clock.monotonic_s.return_value = now_s
        with log_failure(log, "pass failed", DrayError):
            raise Unavailable(f"at {now_s}")
    with log_failure(log, "copy failed", TimeoutError, node="n1"):
        raise TimeoutError
    assert log.warning.call_args_list == [
        call("pass failed", error="at 0"),
        call("pass failed", error="at 60"),
        call("copy failed", error="TimeoutError", node="n1"),
    ]


def test_a_success_and_an_unlisted_error_pass_without_a_log_line() -> None:
    """A bug still reaches the supervisor."""
    log = Mock()
    with log_failure(log, "pass failed", DrayError):
        pass
    with pytest.raises(KeyError), log_failure(log, "pass failed", DrayError):
        raise KeyError
    assert not log.mock_calls
