"""Reasons become sentences that name their facts and the next command."""

from __future__ import annotations

from dataclasses import fields, replace
from typing import get_args

import pytest

from dray.model import ServiceKey
from dray.scheduler.planning import reasons
from dray.scheduler.planning.reason_text import describe
from dray.scheduler.planning.reasons import Reason

VOLUME = reasons.AbsentVolume("shop/data", "n1", reasons.Absence.NODE_DOWN)
LOST = reasons.VolumeLost("db", VOLUME, (), "", None, "", has_backup=False, has_rejoined=False)
FAILOVER = "dray volume failover shop/data"
PLAIN_KINDS = [
    kind
    for kind in get_args(Reason)
    if {field.type for field in fields(kind)} <= {"str", "int"}
    and fields(kind)
    and kind is not reasons.MemoryShortage
]


@pytest.mark.parametrize("kind", PLAIN_KINDS)
def test_a_sentence_contains_every_name_and_count_of_its_reason(kind):
    """No fact is dropped on the way to the user."""
    facts = [f"<{f.name}>" if f.type == "str" else 70 + n for n, f in enumerate(fields(kind))]
    text = describe(kind(*facts))
    assert [fact for fact in facts if str(fact) not in text] == []


@pytest.mark.parametrize(
    ("facts", "ending"),
    [
        (
            {},
            "; it has no replica and no backup. "
            f"Options: bring n1 back, or {FAILOVER} to give up its data and start empty",
        ),
        (
            {"holders": ("n2", "n3"), "has_backup": True},
            f"; it is replicated to n2, n3. Options: {FAILOVER}",
        ),
        (
            {"holders": ("n2",), "fails_over_after_s": 30.0},
            "; it fails over to n2 automatically if the node stays down for 30 s. "
            f"Options: {FAILOVER}",
        ),
        (
            {"has_backup": True},
            f". Options: dray volume restore shop/data --at latest, or {FAILOVER} to start empty",
        ),
        (
            {"has_backup": True, "has_rejoined": True},
            f"; n1 has joined again, with a copy. Options: {FAILOVER} --from n1",
        ),
    ],
)
def test_a_lost_volume_message_prefers_a_replica_or_copy_to_a_backup(facts, ending):
    """A replica or a copy comes before a backup."""
    assert (
        describe(replace(LOST, **facts))
        == f"db needs volume shop/data, which is on n1 (down){ending}"
    )


def test_a_wait_for_a_stopped_presumed_member_suggests_dray_start_or_set_false():
    """The services may not be a set at all."""
    reason = reasons.MembersDown("db", "db2", ServiceKey("shop", "db2"), is_presumed=True)
    assert describe(reason) == (
        "set db: db2 must serve first (`dray start shop/db2`); "
        "if they are independent, add `x-dray: {set: false}`"
    )
