"""A log that a message quotes is text, not JSON."""

from __future__ import annotations

import pytest

from dray.host.core.log_text import render_log
from dray.host.supervision.processes import read_log_tail


def test_json_log_records_are_rendered_as_text(tmp_path):
    """Those of dray and of etcd; a traceback gets its lines back."""
    log = tmp_path / "log"
    log.write_text(
        '{"level": "fatal", "ts": "1", "msg": "cannot listen", "error": "in use"}\n'
        '{"event": "crashed", "level": "error", "at": "1", "exception": "Traceback\\nKeyError"}\n'
    )
    expected = ["fatal: cannot listen (error: in use)", "error: crashed", "Traceback", "KeyError"]
    assert read_log_tail(log) == expected


@pytest.mark.parametrize(
    "line", ["", "panic", "3", '{"a": 1}', '{"event": "cu', "[" * 9999], ids=len
)
def test_lines_that_are_not_json_log_records_are_unchanged(line):
    """Nothing is lost."""
    assert render_log(line) == line
