"""etcd's membership changes are replayed as etcd applied them, and versions are checked."""

import pytest

from dray.errors import FailedPrecondition
from dray.host.core.etcd_versions import check_etcd_can_join
from dray.scheduler.store.core.etcd_members import (
    Added,
    Member,
    Membership,
    Moved,
    Promoted,
    Published,
    Removed,
    replay_changes,
)

START = Membership({1: Member(("a",), name="n1")}, frozenset({9}))
LEARNER = Member(("b",), is_learner=True)


def test_replayed_member_changes_keep_earlier_fields():
    """Each change keeps what the earlier ones set, also when its request was retried."""
    changes = [
        *(Added(2, LEARNER), Published(2, "n2", ("client",)), Promoted(2), Added(2, LEARNER)),
        *(Moved(2, ("c",)), Removed(1)),
    ]
    assert replay_changes(START, changes, {1, 2}) == Membership(
        {2: Member(("c",), name="n2", client_urls=("client",))}, frozenset({1, 9})
    )


@pytest.mark.parametrize(
    "change",
    [Added(3, LEARNER), Added(9, LEARNER), Moved(1, ("b",)), Promoted(3), Removed(3)],
    ids=["never accepted", "removed", "taken URL", "promote unknown", "remove unknown"],
)
def test_replay_ignores_member_changes_that_etcd_rejected(change):
    """The log has every proposal, also those that etcd rejected when it applied them."""
    start = replay_changes(START, [Added(2, LEARNER)], {2})
    assert replay_changes(start, [change], {1, 2, 9}) == start


@pytest.mark.parametrize(
    ("own", "members"),
    [
        ("3.5.16", ["3.5.30"]),
        ("3.4.23", ["3.5.16", "3.4.23"]),
        ("3.5.16", ["3.4.23"]),
        ("3.6.8", ["3.5.26", ""]),
        ("3.7.0-rc.1", ["3.6.8"]),
        ("", ["3.5.16"]),
        ("3.4.23", [""]),
    ],
)
def test_an_etcd_of_the_same_next_or_unknown_minor_version_may_join(own, members):
    """The oldest member sets the cluster's version. An unknown version is left to etcd."""
    assert check_etcd_can_join(own, members) is None


@pytest.mark.parametrize(
    ("own", "member", "is_newer"),
    [("3.4.23", "3.5.16", False), ("3.6.8", "3.4.23", True), ("3.6.8", "3.5.16", True)],
)
def test_incompatible_etcd_versions_are_refused(own, member, is_newer):
    """The message names both versions, and the hint the one to install."""
    with pytest.raises(FailedPrecondition, match=f"etcd {own} .* etcd {member}") as refusal:
        check_etcd_can_join(own, [member])
    assert f"install etcd {member[:3]} here" in refusal.value.hint
    assert ("upgrade etcd on the managers" in refusal.value.hint) is is_newer
