"""`dray cluster recover-quorum` asks before it drops the other managers."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from dray.cli.commands.cluster import recover_quorum
from dray.errors import FailedPrecondition


def test_declining_the_prompt_raises_with_a_hint_to_start_the_other_managers(monkeypatch):
    """It does not claim that another manager has continued alone."""

    def build_steps(_layout, _services, _warn, confirm):
        return SimpleNamespace(recover_quorum=lambda: confirm("host2, host3"))

    monkeypatch.setattr("dray.host.readdressing.HostReaddresser", build_steps)
    monkeypatch.setattr("dray.host.supervision.services.detect_service_manager", lambda _: None)
    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setattr("sys.stdin", SimpleNamespace(isatty=lambda: True))
    monkeypatch.setattr(recover_quorum, "ask_yes_no", lambda *_: False)
    with pytest.raises(FailedPrecondition, match="declined") as caught:
        recover_quorum.run(SimpleNamespace(yes=False), SimpleNamespace(warn=print))
    assert "start host2, host3" in caught.value.hint
