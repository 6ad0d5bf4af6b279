"""With `--progress json`, every line of standard error is JSON, and changes are events."""

from __future__ import annotations

import io
import json

from dray.cli.terminal.json_progress import (
    JsonProgressStream,
    PlainProgressStream,
    report_service_steps,
)
from dray.utils.terminal_text import escape_stream
from dray.views import ChangeKind, ServiceChange

CHANGES = [ServiceChange(kind.name.lower(), kind) for kind in ChangeKind]


def test_only_changed_services_have_events_and_only_on_request():
    """Ansible reports a change for any of these words."""
    plain, raw = io.StringIO(), io.StringIO()
    for stream in (plain, JsonProgressStream(raw)):
        report_service_steps(escape_stream(stream), CHANGES)
    events = [json.loads(line) for line in raw.getvalue().splitlines()]
    assert {event["id"]: event["text"] for event in events} == {
        "Service created": "Creating",
        "Service updated": "Starting",
        "Service replaced": "Recreate",
        "Service removed": "Removing",
    }
    assert not plain.getvalue()
    report_service_steps(escape_stream(PlainProgressStream(plain)), CHANGES[:2])
    assert plain.getvalue() == " Container created Creating\n"


def test_messages_become_log_entries_and_a_failure_ends_with_an_error():
    """The error leaves out progress and warnings."""
    raw = io.StringIO()
    stream = JsonProgressStream(raw)
    stream.writelines(["shop/web ", "stopping\n", "dray: warning: slow\n", "dray: no such service"])
    stream.finish(1)
    assert [json.loads(line) for line in raw.getvalue().splitlines()] == [
        {"level": "info", "msg": "shop/web stopping"},
        {"level": "warning", "msg": "slow"},
        {"level": "info", "msg": "no such service"},
        {"error": True, "message": "no such service"},
    ]
