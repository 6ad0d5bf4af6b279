"""The contents of systemd units and of the Docker Engine's settings."""

from __future__ import annotations

import json

import pytest

from dray.host.core.engine_settings import (
    explain_live_restore_conflict,
    has_only_live_restore_edit,
    with_live_restore,
)
from dray.host.core.units import is_unit_running, render_unit_file

PACKAGED = (
    "[Unit]\n[Service]\nDynamicUser=yes\nExecStart=/opt/dray/bin/dray x run\nRestart=always\n"
)


def test_unit_files_escape_spaces_and_percent_signs_in_the_command() -> None:
    """Its program may lie anywhere; blanks and percent signs mean themselves."""
    text = render_unit_file(PACKAGED, ("/srv/my dray/100%/python", "-m", "dray.cli"))
    assert text.splitlines() == [
        "[Unit]",
        "ConditionFileIsExecutable=/srv/my dray/100%%/python",
        "[Service]",
        'ExecStart="/srv/my dray/100%%/python" -m dray.cli',
        "Restart=always",
    ]


@pytest.mark.parametrize(
    ("state", "restarts", "since_s", "expected"),
    [
        ("active", 0, 99.0, True),
        ("active", 3, 99.0, False),
        ("active", 3, 50.0, True),
        ("activating", 3, 50.0, False),
        ("failed", 0, 50.0, False),
    ],
    ids=["just started", "ends again and again", "long ago", "waits for its restart", "failed"],
)
def test_a_unit_counts_as_running_only_if_active_and_not_just_auto_restarted(
    state: str, restarts: int, since_s: float, expected: bool
) -> None:
    """One that systemd has just started again does not count yet."""
    properties = (
        f"ActiveState={state}\nNRestarts={restarts}\n"
        f"ActiveEnterTimestampMonotonic={since_s * 1e6:.0f}\n"
    )
    assert is_unit_running(properties, 100.0) is expected


def test_a_missing_unit_is_not_running() -> None:
    """What systemd says of it has no times."""
    assert not is_unit_running("ActiveState=inactive\nActiveEnterTimestampMonotonic=\n", 100.0)
    assert not is_unit_running("", 100.0)


@pytest.mark.parametrize("before", ["", " \n", '{"log-driver": "local"}', "{}"])
def test_adding_live_restore_keeps_other_settings(before: str) -> None:
    """Other settings stay, and it is seen later that nothing else has changed."""
    assert explain_live_restore_conflict(before) == ""
    now = with_live_restore(before)
    assert json.loads(now) == json.loads(before.strip() or "{}") | {"live-restore": True}
    assert with_live_restore(now) == now
    assert has_only_live_restore_edit(before, now)
    assert not has_only_live_restore_edit(before, now.replace("{", '{"debug": true,'))
    assert not has_only_live_restore_edit(before, "")


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("{", "is not a JSON object"),
        ("[]", "is not a JSON object"),
        ('{"live-restore": false}', "switches live-restore off"),
    ],
)
def test_unreadable_or_opposing_engine_settings_are_left_alone(text: str, reason: str) -> None:
    """A file that cannot be read, or that says no, is left alone."""
    assert explain_live_restore_conflict(text) == reason
