"""A rollback is refused while the earlier build lacks a setting that is in use."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.errors import FailedPrecondition
from dray.scheduler.features.upgrades.core.stranded import check_nothing_is_stranded
from dray.views import EntrySettings, FloatingAddress
from tests.support.builders import a_snapshot

BEFORE_ENTRY_NODES = "0.1.0.dev0+20270102050551.g70e288b2"
ENTRY = EntrySettings((FloatingAddress("192.0.2.10"),), 8404)


def test_the_refusal_names_each_setting_and_its_remedy():
    """That build could not remove them, and its scheduler would not start with the command."""
    snapshot = replace(a_snapshot(), entry=ENTRY)
    with pytest.raises(FailedPrecondition, match=r"floating.*health port.*on_entry") as refusal:
        check_nothing_is_stranded(snapshot, BEFORE_ENTRY_NODES, has_entry_command=True)
    assert "dray ingress address rm" in refusal.value.hint
    for version in ("0.1.0", "0.1.0.dev0+20270103084058.g85678aa7"):
        check_nothing_is_stranded(snapshot, version, has_entry_command=True)
    emptied = replace(snapshot, entry=EntrySettings())
    check_nothing_is_stranded(emptied, BEFORE_ENTRY_NODES, has_entry_command=False)
