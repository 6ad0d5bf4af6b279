"""The rules of the election, one by one."""

from __future__ import annotations

from dray.model import NO_EPOCH, Epoch, StoreRevision
from dray.names import SchedulerId
from dray.scheduler.leader.election.core import (
    RETRY_INTERVAL_S,
    STEP_DOWN_MARGIN_S,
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
    PersistEpoch,
    RenewLease,
    ReportIneligible,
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

ME, OTHER = SchedulerId(an_id(1)), SchedulerId(an_id(2))
LEASE, NEXT_LEASE, OTHER_LEASE = LeaseId(11), LeaseId(12), LeaseId(21)
TTL_S = 6
START_S = 100.0


def leader(
    scheduler_id: SchedulerId = OTHER,
    *,
    lease: LeaseId = OTHER_LEASE,
    created: int = 50,
    generation: int = 1,
) -> Leader:
    """Return a leader as the store shows it."""
    record = LeaderRecord(scheduler_id, CLUSTER_ID, generation, "127.0.0.1:7400", lease=lease)
    return Leader(record, StoreRevision(created), StoreRevision(created))


def seen(leads: Leader | None = None, *, revision: int = 60, generation: int = 1) -> StoreObserved:
    """Return what the mirror shows."""
    return StoreObserved(leads, generation, StoreRevision(revision))


class Rig:
    """A machine, fed one event after another at a given time."""

    def __init__(self, highest: Epoch = NO_EPOCH) -> None:
        self.machine = ElectionStateMachine(ElectionConfig(ME, TTL_S), highest=highest)
        self.now_s = START_S

    def tell(self, *events: Event) -> list[Effect]:
        """Return the effects of events that happen now."""
        return [effect for event in events for effect in self.machine.handle(event, self.now_s)]

    def pass_time(self, duration_s: float) -> list[Effect]:
        """Let time go by, and return what the machine does then."""
        self.now_s += duration_s
        return self.tell(Tick())

    def lead(self, created: int = 61) -> None:
        """Bring the machine to lead, in term (1, created)."""
        assert self.tell(Tick()) == [GrantLease(TTL_S)]
        assert self.tell(LeaseGranted(LEASE, TTL_S, self.now_s), seen()) == [Campaign(LEASE, 1)]
        effects = self.tell(CampaignWon(LEASE, 1, StoreRevision(created)))
        assert effects == [PersistEpoch(Epoch(1, created)), StartTerm(Epoch(1, created))]


def test_a_scheduler_gets_a_lease_and_campaigns_for_a_free_key() -> None:
    """From the start to the term: lease, campaign, term, with the epoch of the key."""
    rig = Rig()
    rig.lead()
    assert (rig.machine.role, rig.machine.epoch) == (Role.LEADING, Epoch(1, 61))
    assert rig.machine.lease_valid_until_s == START_S + TTL_S


def test_a_scheduler_follows_while_a_leader_exists() -> None:
    """A leader key that is there is left alone."""
    rig = Rig()
    effects = rig.tell(Tick(), LeaseGranted(LEASE, TTL_S, START_S), seen(leader()))
    assert effects == [GrantLease(TTL_S), PersistEpoch(Epoch(1, 50))]
    assert rig.tell(seen(None)) == [Campaign(LEASE, 1)]


def test_an_operation_in_flight_is_not_requested_again() -> None:
    """An operation that is on its way is not asked for again."""
    rig = Rig()
    assert rig.tell(Tick(), Tick()) == [GrantLease(TTL_S)]
    assert rig.tell(LeaseGranted(LEASE, TTL_S, START_S), seen(), seen()) == [Campaign(LEASE, 1)]
    assert rig.pass_time(TTL_S / 3) == [RenewLease(LEASE)]
    assert rig.pass_time(0.1) == []


def test_a_failed_lease_request_is_retried() -> None:
    """Without a lease there is nothing to lead with, so it is asked for until there is one."""
    rig = Rig()
    rig.tell(Tick())
    assert rig.tell(LeaseGrantFailed()) == []
    assert rig.machine.next_tick_at_s == START_S + RETRY_INTERVAL_S
    assert rig.pass_time(RETRY_INTERVAL_S) == [GrantLease(TTL_S)]


def test_a_leader_renews_every_third_of_the_lease() -> None:
    """Renewals come in time, and again soon after one failed."""
    rig = Rig()
    rig.lead()
    assert rig.machine.next_tick_at_s == START_S + TTL_S / 3
    assert rig.pass_time(2.0) == [RenewLease(LEASE)]
    assert rig.tell(LeaseRenewalFailed()) == []
    assert rig.pass_time(RETRY_INTERVAL_S) == [RenewLease(LEASE)]
    sent_at_s = rig.now_s
    assert rig.tell(LeaseRenewed(LEASE, TTL_S, sent_at_s)) == []
    assert rig.machine.lease_valid_until_s == sent_at_s + TTL_S


def test_a_leader_without_renewal_ends_its_term_before_its_lease_does() -> None:
    """It counts from the moment of sending and does not need to be told."""
    rig = Rig()
    rig.lead()
    rig.pass_time(2.0)
    assert rig.pass_time(TTL_S - 2.0 - STEP_DOWN_MARGIN_S - 0.01) == []
    assert rig.pass_time(0.01) == [EndTerm("the lease could not be renewed")]
    assert rig.machine.role is Role.ENDING


def test_a_late_renewal_response_never_shortens_the_lease() -> None:
    """A renewal that was answered late is no reason to stop sooner."""
    rig = Rig()
    rig.lead()
    rig.tell(LeaseRenewed(LEASE, TTL_S, START_S - 3.0))
    assert rig.machine.lease_valid_until_s == START_S + TTL_S


def test_the_term_ends_when_the_lease_is_gone() -> None:
    """The store says that the lease expired or was revoked: somebody revoked it."""
    rig = Rig()
    rig.lead()
    assert rig.tell(LeaseEnded(LEASE)) == [
        EndTerm("the lease expired or was revoked"),
        GrantLease(TTL_S),
    ]


def test_the_term_ends_when_the_leader_key_is_deleted_or_taken_by_another() -> None:
    """The store shows no leader, or another one, after the term began."""
    for shown in (None, leader(created=70)):
        rig = Rig()
        rig.lead()
        effects = rig.tell(seen(shown, revision=71))
        ended = "a higher epoch was seen" if shown else "the leader key is gone"
        assert EndTerm(ended) in effects


def test_a_stale_view_from_before_the_election_does_not_end_the_term() -> None:
    """A mirror that lags behind shows the key that was there before."""
    rig = Rig()
    rig.lead()
    assert rig.tell(seen(None, revision=60)) == []


def test_the_term_ends_when_a_higher_epoch_is_met() -> None:
    """A node has seen a later leader: this one is deposed, and remembers that."""
    rig = Rig()
    rig.lead()
    effects = rig.tell(EpochSeen(Epoch(1, 90)))
    assert effects == [PersistEpoch(Epoch(1, 90)), EndTerm("a higher epoch was seen")]


def test_a_raised_generation_ends_the_term_and_starts_a_new_campaign() -> None:
    """After a restore was told, the leader gives its key back and is elected anew."""
    rig = Rig()
    rig.lead()
    mine = leader(ME, lease=LEASE, created=61)
    assert rig.tell(seen(mine, revision=70, generation=2)) == [
        EndTerm("the generation has changed")
    ]
    revoke, *effects = rig.tell(TermEnded())
    assert isinstance(revoke, RevokeLease)
    assert revoke.lease == LEASE
    assert effects == [GrantLease(TTL_S)]
    assert rig.tell(RevokeAttempted(), seen(None, revision=71, generation=2)) == []
    effects = rig.tell(LeaseGranted(NEXT_LEASE, TTL_S, rig.now_s))
    assert effects == [Campaign(NEXT_LEASE, 2)]


def test_nobody_campaigns_while_the_old_term_is_ending() -> None:
    """What was done in a term has ended before the next one can begin."""
    rig = Rig()
    rig.lead()
    rig.tell(EpochSeen(Epoch(1, 65)))
    assert rig.tell(seen(None, revision=70)) == []
    assert rig.tell(TermEnded()) == [Campaign(LEASE, 1)]


def test_a_won_campaign_leads_even_if_its_response_is_lost() -> None:
    """The answer to the campaign was lost, the store shows our key with our lease: we lead."""
    rig = Rig()
    rig.tell(Tick(), LeaseGranted(LEASE, TTL_S, START_S), seen(), CampaignFailed(StoreRevision(0)))
    effects = rig.tell(seen(leader(ME, lease=LEASE, created=61), revision=61))
    assert StartTerm(Epoch(1, 61)) in effects
    assert rig.machine.role is Role.LEADING
    assert rig.tell(CampaignWon(LEASE, 1, StoreRevision(61))) == []


def test_a_win_below_a_seen_epoch_starts_no_term() -> None:
    """No term begins that would have to end at once: the key is brought down instead."""
    rig = Rig()
    own = leader(ME, lease=LEASE, created=55)
    effects = rig.tell(
        Tick(), EpochSeen(Epoch(1, 58)), seen(own), LeaseGranted(LEASE, TTL_S, START_S)
    )
    assert not [each for each in effects if isinstance(each, StartTerm)]
    assert [each.lease for each in effects if isinstance(each, RevokeLease)] == [LEASE]
    assert rig.machine.role is Role.FOLLOWING


def test_after_a_lost_campaign_the_next_waits_for_the_store_cache_to_catch_up() -> None:
    """Somebody else won at a revision that the mirror does not show yet: no second try."""
    rig = Rig()
    rig.tell(Tick(), LeaseGranted(LEASE, TTL_S, START_S), seen(), CampaignFailed(StoreRevision(65)))
    assert rig.pass_time(RETRY_INTERVAL_S) == []
    assert rig.tell(seen(None, revision=66)) == [Campaign(LEASE, 1)]


def test_proof_of_death_revokes_the_leaders_lease_once() -> None:
    """The proof is about the leader that is seen; its lease goes, then the key is free."""
    rig = Rig()
    rig.tell(Tick(), LeaseGranted(LEASE, TTL_S, START_S), seen(leader()))
    assert rig.tell(LeaderProvedDead(StoreRevision(49), "too old")) == []
    proof = LeaderProvedDead(StoreRevision(50), "its address refuses connections")
    revoke = RevokeLease(OTHER_LEASE, "its address refuses connections")
    assert rig.tell(proof, proof) == [revoke]
    assert rig.tell(RevokeAttempted(), seen(leader())) == []
    assert rig.pass_time(RETRY_INTERVAL_S) == [revoke]
    assert rig.tell(RevokeAttempted(), seen(None, revision=62)) == [Campaign(LEASE, 1)]


def test_a_restarted_scheduler_revokes_the_lease_of_its_previous_process() -> None:
    """After a restart nobody waits for the lease of the process that is gone."""
    rig = Rig()
    earlier = leader(ME, lease=OTHER_LEASE)
    effects = rig.tell(Tick(), LeaseGranted(LEASE, TTL_S, START_S), seen(earlier))
    revoke = RevokeLease(OTHER_LEASE, "it is an earlier term or process of this scheduler")
    assert effects == [GrantLease(TTL_S), PersistEpoch(Epoch(1, 50)), revoke]


def test_a_scheduler_that_saw_a_higher_epoch_does_not_lead() -> None:
    """The store went back behind what was met: the operator is told, nobody leads."""
    rig = Rig(highest=Epoch(1, 500))
    effects = rig.tell(Tick(), LeaseGranted(LEASE, TTL_S, START_S), seen(revision=60))
    assert not [effect for effect in effects if isinstance(effect, Campaign)]
    (complaint,) = [effect for effect in effects if isinstance(effect, ReportIneligible)]
    assert "generation 1, revision 500 was seen before" in complaint.message
    assert "this store of generation 1" in complaint.message
    assert rig.tell(seen(revision=61)) == [], "a busy store would fill the log"
    effects = rig.tell(seen(revision=62, generation=2))
    assert effects == [ReportIneligible(""), Campaign(LEASE, 2)]


def test_a_stopping_leader_ends_its_term_and_then_revokes_its_lease() -> None:
    """The term ends first, then the lease goes, and the key with it, at once."""
    rig = Rig()
    rig.lead()
    assert rig.tell(SchedulerStopping()) == [EndTerm("the scheduler is stopping")]
    assert rig.tell(TermEnded()) == [RevokeLease(LEASE, "the scheduler is stopping")]
    assert rig.pass_time(60.0) == []
    assert rig.machine.next_tick_at_s is None


def test_a_lease_granted_while_stopping_is_revoked() -> None:
    """Nothing is left behind."""
    rig = Rig()
    rig.tell(Tick(), SchedulerStopping())
    assert rig.tell(LeaseGranted(LEASE, TTL_S, START_S)) == [
        RevokeLease(LEASE, "the scheduler is stopping")
    ]


def test_a_win_with_an_expired_lease_starts_no_term() -> None:
    """The key went with the lease before the answer came."""
    rig = Rig()
    rig.tell(Tick(), LeaseGranted(LEASE, TTL_S, START_S), seen(), LeaseEnded(LEASE))
    effects = rig.tell(CampaignWon(LEASE, 1, StoreRevision(61)))
    assert not [effect for effect in effects if isinstance(effect, StartTerm)]
    assert rig.machine.role is Role.FOLLOWING


def test_a_leader_steps_down_when_its_store_is_rolled_back() -> None:
    """A store restored from a backup may still hold the leader's key: it is given up all the same.

    Nobody leads until the generation was raised.
    """
    rig = Rig()
    rig.lead()
    mine = leader(ME, lease=LEASE, created=61)
    assert rig.tell(seen(mine, revision=90)) == []
    effects = rig.tell(seen(mine, revision=80))
    assert effects == [PersistEpoch(Epoch(1, 61)), EndTerm("the store's revision went backwards")]
    revoke, _ = rig.tell(TermEnded())
    assert isinstance(revoke, RevokeLease)
    effects = rig.tell(
        RevokeAttempted(), LeaseGranted(NEXT_LEASE, TTL_S, START_S), seen(revision=81)
    )
    effects += rig.tell(seen(revision=91))
    assert not [effect for effect in effects if isinstance(effect, Campaign)]
    assert Campaign(NEXT_LEASE, 2) in rig.tell(seen(revision=82, generation=2))


def test_a_store_rollback_blocks_campaigns_even_after_a_restart() -> None:
    """It remembers that over restarts, and although the store has grown past it since."""
    machine = ElectionStateMachine(ElectionConfig(ME, TTL_S), position=Epoch(1, 100))
    machine.handle(LeaseGranted(LEASE, TTL_S, START_S), START_S)
    remember, complaint = machine.handle(seen(revision=99), START_S)
    assert isinstance(remember, PersistEpoch)
    assert isinstance(complaint, ReportIneligible)
    assert "generation 1 went back" in complaint.message
    assert machine.handle(seen(revision=101), START_S) == []
    next_life = ElectionStateMachine(
        ElectionConfig(ME, TTL_S), position=machine.highest_store_position
    )
    next_life.handle(LeaseGranted(LEASE, TTL_S, START_S), START_S)
    (complaint,) = next_life.handle(seen(revision=102), START_S)
    assert isinstance(complaint, ReportIneligible)
    effects = next_life.handle(seen(revision=103, generation=2), START_S)
    assert effects == [ReportIneligible(""), Campaign(LEASE, 2)]
