"""What a support bundle keeps of the daemons' logs."""

import gzip
import json

import pytest

from dray.cluster.support import filter_log, redact_text
from dray.daemon import own_logs
from dray.utils.programs import ProgramResult

TRACEBACK = '  File "/x/loop.py", line 7, in run\n    int("CANARY")\nValueError: CANARY'


def a_line(event, **fields):
    """Return a line of a daemon's log."""
    return json.dumps({"level": "info", "component": "node", "event": event, **fields}) + "\n"


@pytest.mark.parametrize(
    ("log", "kept"),
    [
        (a_line("call", error="CANARY", error_code="INTERNAL", details=["CANARY"]), "INTERNAL"),
        (a_line("a new event", new_field="CANARY", count=17), "17"),
        (a_line("docker is unreachable", error="refused: token=CANARY"), "refused"),
        (a_line("loop has a bug", exception=TRACEBACK), "line 7, in run\\nValueError"),
        (TRACEBACK, "ValueError"),
        ('{"level": "error", "event": "Exception in callback f(CANARY)"}', "in callback"),
        ('{"level": "warn", "ts": "1", "msg": "slow", "request": "CANARY"}', "slow"),
        ('{"CANARY": 1}\n["CANARY"]\n{"level": "CANARY\n' + "[" * 2_000, "<omitted>"),
        ("dray-node.service: Main process exited, code=killed", "code=killed"),
    ],
    ids=range(9),
)
def test_only_allowlisted_log_fields_are_kept(log, kept):
    """A secret has no form by which to recognize it."""
    filtered = filter_log(log.encode())
    assert "CANARY" not in filtered
    assert kept in filtered


@pytest.mark.parametrize(
    "text",
    [
        "DRAY-1-CANARY DRAY-KEY-1-CANARY",
        "https://ann:CANARY/@CANARY@git.test",
        "https://chat.test/hooks/CANARY https://chat.test?CANARY tgram://CANARY/1",
        "-----BEGIN KEY-----\nCANARY",
        'Bearer CANARY, "password": "a CANARY", AWS_SECRET_ACCESS_KEY=CANARY',
        "CANARY+/" * 5 + "abc=",
        "x " * 990 + "https://ann:CANARY-cut-off@git.test",
    ],
    ids=range(7),
)
def test_credentials_are_redacted(text):
    """Also one that the length limit cuts."""
    assert "CANARY" not in redact_text(text)


def test_packed_logs_have_file_and_journal_tails_and_note_a_journal_timeout(tmp_path, monkeypatch):
    """The newest whole lines are kept, and a failure concerns only its daemon."""

    def run_journalctl(argv, **_):
        if "--unit=dray-etcd.service" in argv:
            raise TimeoutError
        log = a_line("elected") if "--unit=dray-scheduler.service" in argv else ""
        return ProgramResult(0, log.encode(), "")

    monkeypatch.setattr(own_logs, "SYSTEMD_DIRECTORY", tmp_path)
    monkeypatch.setattr(own_logs, "run_program", run_journalctl)
    (tmp_path / "node.log.old").write_text(a_line("first") * 100 + a_line("second"))
    (tmp_path / "node.log").write_text(a_line("third"))
    assert json.loads(gzip.decompress(own_logs.pack_daemon_logs(tmp_path, 130))) == {
        "logs": {"node": a_line("second") + a_line("third"), "scheduler": a_line("elected")},
        "missing": {"etcd": "journalctl timed out"},
    }
