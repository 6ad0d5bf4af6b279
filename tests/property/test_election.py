"""No order of events makes a scheduler lead when it must not, or stop asking forever."""

from __future__ import annotations

from hypothesis import example, given
from hypothesis import strategies as st

from dray.model import Epoch, StoreRevision
from dray.names import SchedulerId
from dray.scheduler.leader.election.core import (
    Campaign,
    CampaignFailed,
    CampaignWon,
    Effect,
    ElectionConfig,
    ElectionStateMachine,
    EndTerm,
    EpochSeen,
    Event,
    GrantLease,
    LeaderProvedDead,
    LeaseEnded,
    LeaseGranted,
    LeaseGrantFailed,
    LeaseRenewalFailed,
    LeaseRenewed,
    RenewLease,
    RevokeAttempted,
    RevokeLease,
    Role,
    SchedulerStopping,
    StartTerm,
    StoreObserved,
    TermEnded,
    Tick,
)
from dray.scheduler.store.core.records import LeaderRecord
from dray.scheduler.store.core.snapshot import Leader
from dray.scheduler.store.interface import LeaseId
from tests.support.builders import CLUSTER_ID, an_id

TTL_S = 5
IDS = [SchedulerId(an_id(number)) for number in (1, 2)]
LEASES = st.integers(1, 4).map(LeaseId)
REVISIONS = st.integers(1, 30).map(StoreRevision)


def a_leader(owner: SchedulerId, lease: int, created: int, generation: int) -> Leader:
    """Return the leader key of a scheduler."""
    record = LeaderRecord(owner, CLUSTER_ID, generation, "127.0.0.1:1", lease=LeaseId(lease))
    return Leader(record, StoreRevision(created), StoreRevision(created))


LEADERS = st.builds(
    a_leader,
    st.sampled_from(IDS),
    LEASES,
    REVISIONS,
    st.integers(1, 2),
)
ANSWERS: dict[type[Effect], type[Event]] = {
    GrantLease: LeaseGrantFailed,
    RenewLease: LeaseRenewalFailed,
    RevokeLease: RevokeAttempted,
}
EVENTS = st.one_of(
    st.just(Tick()),
    st.builds(StoreObserved, st.none() | LEADERS, st.integers(1, 2), REVISIONS),
    st.builds(LeaseGranted, LEASES, st.just(float(TTL_S)), st.floats(0, 40)),
    st.builds(LeaseRenewed, LEASES, st.just(float(TTL_S)), st.floats(0, 40)),
    st.just(LeaseGrantFailed()),
    st.just(LeaseRenewalFailed()),
    st.builds(LeaseEnded, LEASES),
    st.builds(CampaignWon, LEASES, st.integers(1, 2), REVISIONS),
    st.builds(CampaignFailed, REVISIONS),
    st.builds(LeaderProvedDead, REVISIONS, st.just("proved")),
    st.just(RevokeAttempted()),
    st.builds(EpochSeen, st.builds(Epoch, st.integers(1, 2), REVISIONS)),
    st.just(TermEnded()),
    st.just(SchedulerStopping()),
)

# The key that it sees is on its lease, but below an epoch that it has seen: it gives both up.
OWN_KEY_OF_AN_OLD_TERM: list[Event] = [
    StoreObserved(a_leader(IDS[0], 2, 1, 2), 1, StoreRevision(1)),
    RevokeAttempted(),
    LeaseGranted(LeaseId(1), 5.0, 0.0),
    StoreObserved(a_leader(IDS[0], 1, 1, 1), 1, StoreRevision(1)),
]


@given(st.lists(st.tuples(EVENTS, st.floats(0, 3)), max_size=40))
def test_leader_terms_never_overlap_or_outlive_their_lease(
    steps: list[tuple[Event, float]],
) -> None:
    """Whatever is told: a term begins only after the last one ended, with a lease that is good.

    Nothing is asked for while it is on its way, no campaign is made against a leader that is seen,
    and no term outlives its lease or a higher epoch.
    """
    machine = ElectionStateMachine(ElectionConfig(IDS[0], TTL_S))
    now_s = 0.0
    is_leading = is_ending = is_stopping = False
    highest = Epoch(0, 0)
    shown: StoreObserved | None = None
    for event, pause_s in steps:
        now_s += pause_s
        shown = event if isinstance(event, StoreObserved) else shown
        if isinstance(event, EpochSeen):
            highest = max(highest, event.epoch)
        if isinstance(event, TermEnded):
            is_ending = False
        is_stopping = is_stopping or isinstance(event, SchedulerStopping)
        for effect in machine.handle(event, now_s):
            match effect:
                case StartTerm():
                    assert not is_leading
                    assert not is_ending
                    assert not is_stopping
                    is_leading = True
                case EndTerm():
                    assert is_leading
                    is_leading, is_ending = False, True
                case Campaign():
                    assert shown is not None
                    assert shown.leader is None
                    assert not is_leading
                    assert not is_ending
                    assert highest <= Epoch(shown.generation, shown.revision)
                    assert machine.highest_store_position <= Epoch(shown.generation, shown.revision)
                case _:
                    pass
        assert is_leading == (machine.role is Role.LEADING)
        if is_leading:
            assert machine.lease_valid_until_s > now_s
            assert highest <= machine.epoch


@given(st.lists(EVENTS, max_size=30))
def test_the_election_always_has_a_pending_operation_or_timer(events: list[Event]) -> None:
    """Unless it stops, something is on its way or there is a time to wake up at."""
    machine = ElectionStateMachine(ElectionConfig(IDS[0], TTL_S))
    asked: set[type[Effect]] = set()
    for event in events:
        if isinstance(event, SchedulerStopping):
            return
        asked -= {effect for effect, answer in ANSWERS.items() if isinstance(event, answer)}
        if isinstance(event, LeaseGranted):
            asked.discard(GrantLease)
        asked |= {type(effect) for effect in machine.handle(event, 0.0)}
        assert machine.next_tick_at_s is not None or GrantLease in asked


@given(st.lists(EVENTS, max_size=30))
@example(
    [
        LeaseGranted(LeaseId(1), 5.0, 0.0),
        CampaignWon(LeaseId(1), 1, StoreRevision(1)),
        SchedulerStopping(),
    ]
)
@example(OWN_KEY_OF_AN_OLD_TERM)
def test_a_due_timer_never_causes_a_busy_loop(events: list[Event]) -> None:
    """Waking up at the time that was named does not name the same time again: no busy loop."""
    machine = ElectionStateMachine(ElectionConfig(IDS[0], TTL_S))
    for event in events:
        machine.handle(event, 0.0)
    wakes = 0
    now_s = 0.0
    while (wake_at_s := machine.next_tick_at_s) is not None and wakes < 50:
        if wake_at_s > now_s:
            now_s = wake_at_s
        elif wakes:
            raise AssertionError(f"woken again at {wake_at_s}, now {now_s}")
        machine.handle(Tick(), now_s)
        wakes += 1
    assert wakes < 50, "it wakes up without end and without an answer"
