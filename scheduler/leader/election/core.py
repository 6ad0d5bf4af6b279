"""Implements leader election as a pure state machine over one etcd lease and one key.

Every scheduler holds one lease while it runs. Its scheduler record is attached to that lease, and
so is the leader key while it leads. The rules:

1. A scheduler that holds a lease and sees no leader key tries to create the key. The store lets one
   win. The term's epoch is (cluster generation, create revision of the key).
2. A lease is renewed every third of its TTL. Its holder counts from before it *sent* the renewal,
   and steps down before the store can have expired the lease.
3. The term ends when the key is gone or belongs to another scheduler, when the lease may have
   expired, when a higher epoch was seen, or when the generation has changed. Writes of a deposed
   leader are fenced off: every transaction compares the create revision of the leader key.
4. If the leader is proved dead, its lease is revoked, which deletes the key at once. Proof is: its
   address refuses connections, nodes report its host as silent, or the key is from an earlier
   process of this same scheduler. A wrong proof costs an election, never a second writer.
5. A scheduler does not lead if it has seen a higher epoch than its own would be, or a later store
   revision: the store was restored from a backup, and the operator must confirm that by raising
   the generation. Both cases are one comparison of (generation, revision) pairs. A scheduler that
   has seen the revision go back refuses to lead even after it grows past the old one, because the
   changes planned in between are still missing.
6. A sole manager moves the key to a long lease (`sole_lease`). Its term then outlasts the short
   lease, and no other scheduler can end it.

`handle(event, now_s)` returns effects; `next_tick_at_s` is the time of the next call if no event
comes. At most one store operation of each kind is in flight, and its outcome arrives as an event.
Decisions depend on the last reported state, not on message order: any event may be repeated or
late.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Final, TypeAlias, assert_never

from dray.model import NO_EPOCH, Epoch, StoreRevision
from dray.names import SchedulerId
from dray.scheduler.store.core.snapshot import Leader, Snapshot
from dray.scheduler.store.interface import LeaseId

RETRY_INTERVAL_S: Final = (
    0.5  # after a failed operation on the store, whose client has retries of its own
)
RENEWALS_PER_TTL: Final = 3  # two may fail before the lease is in danger
RESTORED_STORE_MARKER: Final = StoreRevision(2**63 - 1)
"""Marks a position whose store generation went back in time; above every real etcd revision."""
STEP_DOWN_MARGIN_S: Final = (
    0.2  # a leader steps down this long before its lease may expire, for writes in flight
)


class Role(enum.Enum):
    """The role of a scheduler."""

    FOLLOWING = 1
    LEADING = 2
    ENDING = 3
    """The term is over, but its work has not stopped yet."""


@dataclass(frozen=True, slots=True)
class ElectionConfig:
    """The candidate's id, and its lease TTL in seconds."""

    scheduler_id: SchedulerId
    ttl_s: int


# --- events ---


@dataclass(frozen=True, slots=True)
class Tick:
    """Time has passed."""


@dataclass(frozen=True, slots=True)
class StoreObserved:
    """The mirror's state: the leader, the cluster's generation, and the store's revision."""

    leader: Leader | None
    generation: int
    revision: StoreRevision


@dataclass(frozen=True, slots=True)
class LeaseGranted:
    """A lease was granted; it lasts `ttl_s` from `sent_at_s`, when it was requested."""

    lease: LeaseId
    ttl_s: float
    sent_at_s: float


@dataclass(frozen=True, slots=True)
class LeaseGrantFailed:
    """No lease was granted."""


@dataclass(frozen=True, slots=True)
class LeaseRenewed:
    """The lease lasts `ttl_s` from `sent_at_s`, when the renewal was sent."""

    lease: LeaseId
    ttl_s: float
    sent_at_s: float


@dataclass(frozen=True, slots=True)
class LeaseRenewalFailed:
    """A renewal failed; it may have been carried out."""


@dataclass(frozen=True, slots=True)
class LeaseEnded:
    """The lease has expired or was revoked."""

    lease: LeaseId


@dataclass(frozen=True, slots=True)
class SoleLeaseChanged:
    """The key of a term is on a long lease until `valid_until_s`; 0: it may no longer be."""

    epoch: Epoch
    valid_until_s: float


@dataclass(frozen=True, slots=True)
class CampaignWon:
    """The leader key was created, at this revision."""

    lease: LeaseId
    generation: int
    create_revision: StoreRevision


@dataclass(frozen=True, slots=True)
class CampaignFailed:
    """The leader key was not created, or the response was lost; the mirror will show which.

    Attributes:
        revision: Revision of the store at the comparison; 0: unknown.
    """

    revision: StoreRevision


@dataclass(frozen=True, slots=True)
class LeaderProvedDead:
    """The leader whose key has this create revision is dead; `reason` names the proof."""

    create_revision: StoreRevision
    reason: str


@dataclass(frozen=True, slots=True)
class RevokeAttempted:
    """A revocation was tried; the mirror will show whether the key is gone."""


@dataclass(frozen=True, slots=True)
class EpochSeen:
    """A node or scheduler has seen a leader of this epoch."""

    epoch: Epoch


@dataclass(frozen=True, slots=True)
class TermEnded:
    """All work of the term has stopped."""


@dataclass(frozen=True, slots=True)
class SchedulerStopping:
    """The scheduler is stopping."""


Event: TypeAlias = (
    Tick
    | StoreObserved
    | LeaseGranted
    | LeaseGrantFailed
    | LeaseRenewed
    | LeaseRenewalFailed
    | LeaseEnded
    | SoleLeaseChanged
    | CampaignWon
    | CampaignFailed
    | LeaderProvedDead
    | RevokeAttempted
    | EpochSeen
    | TermEnded
    | SchedulerStopping
)


# --- effects ---


@dataclass(frozen=True, slots=True)
class GrantLease:
    """Request a lease; report `LeaseGranted` or `LeaseGrantFailed`."""

    ttl_s: int


@dataclass(frozen=True, slots=True)
class RenewLease:
    """Renew the lease; report `LeaseRenewed`, `LeaseRenewalFailed` or `LeaseEnded`."""

    lease: LeaseId


@dataclass(frozen=True, slots=True)
class Campaign:
    """Create the leader key if it does not exist; report `CampaignWon` or `CampaignFailed`."""

    lease: LeaseId
    generation: int


@dataclass(frozen=True, slots=True)
class RevokeLease:
    """Revoke a lease, which deletes its keys; report `RevokeAttempted`."""

    lease: LeaseId
    reason: str


@dataclass(frozen=True, slots=True)
class StartTerm:
    """Lead. The lease is valid until `ElectionStateMachine.lease_valid_until_s`."""

    epoch: Epoch


@dataclass(frozen=True, slots=True)
class EndTerm:
    """Stop leading; report `TermEnded` when all work of the term has stopped."""

    reason: str


@dataclass(frozen=True, slots=True)
class PersistEpoch:
    """Persist the highest epoch seen, so that it survives a restart."""

    epoch: Epoch


@dataclass(frozen=True, slots=True)
class ReportIneligible:
    """Report why this scheduler may not lead; an empty message clears the report."""

    message: str


Effect: TypeAlias = (
    GrantLease
    | RenewLease
    | Campaign
    | RevokeLease
    | StartTerm
    | EndTerm
    | PersistEpoch
    | ReportIneligible
)


@dataclass(frozen=True, slots=True)
class _Lease:
    """The lease: its id, until when it is certainly valid, and when its renewal is due."""

    lease: LeaseId
    valid_until_s: float
    renew_at_s: float


class ElectionStateMachine:
    """One scheduler's election state machine; the module docstring has the rules."""

    def __init__(
        self, parameters: ElectionConfig, *, highest: Epoch = NO_EPOCH, position: Epoch = NO_EPOCH
    ) -> None:
        """Start as a follower without a lease.

        Args:
            highest: The highest epoch seen before this start.
            position: The highest generation and revision of the store seen before this start.
        """
        self._config = parameters
        self._highest_epoch = highest
        self._highest_store_position = position
        self._role = Role.FOLLOWING
        self._epoch = NO_EPOCH
        self._lease: _Lease | None = None
        self._sole_lease_until_s = 0.0
        self._last_observed_store: StoreObserved | None = None
        self._death_proof_by_revision: dict[StoreRevision, str] = {}
        self._campaign_after_revision = StoreRevision(0)
        self._operations_in_flight: set[type[Effect]] = set()
        self._retry_at_s = 0.0
        self._revoke_at_s = 0.0
        self._is_stopping = False
        self._reported_ineligibility = ""

    @property
    def role(self) -> Role:
        """The role of this scheduler."""
        return self._role

    @property
    def epoch(self) -> Epoch:
        """The epoch of the current or last term; `NO_EPOCH`: none yet."""
        return self._epoch

    @property
    def highest_store_position(self) -> Epoch:
        """The highest generation and revision of the store that were seen."""
        return self._highest_store_position

    @property
    def lease(self) -> LeaseId | None:
        """This scheduler's short lease; None: it holds none."""
        return None if self._lease is None else self._lease.lease

    @property
    def lease_valid_until_s(self) -> float:
        """Until when, at least, the store keeps a lease of this scheduler; 0: it holds none."""
        short_until_s = 0.0 if self._lease is None else self._lease.valid_until_s
        return max(short_until_s, self._sole_lease_until_s)

    @property
    def stored_sole_lease(self) -> LeaseId | None:
        """The long lease that the store last showed for this scheduler; None: it showed none."""
        leader = None if self._last_observed_store is None else self._last_observed_store.leader
        if leader is None or leader.record.scheduler_id != self._config.scheduler_id:
            return None
        return LeaseId(leader.record.sole_lease) or None

    @property
    def next_tick_at_s(self) -> float | None:
        """When a `Tick` is due if no other event comes; None: not at all."""
        times: list[float] = []
        if self._is_stopping:  # no more operations; the end of the term is an event
            return None if self._lease is None else self._lease.valid_until_s
        if self._role is Role.LEADING:
            times.append(self.lease_valid_until_s - STEP_DOWN_MARGIN_S)
        if self._lease is None:
            if GrantLease not in self._operations_in_flight:
                times.append(self._retry_at_s)
        else:
            times.append(self._lease.valid_until_s)
            if RenewLease not in self._operations_in_flight:
                times.append(self._lease.renew_at_s)
            if self._may_campaign() and Campaign not in self._operations_in_flight:
                times.append(self._retry_at_s)
        if (
            RevokeLease not in self._operations_in_flight
            and self._revocation_of_dead_leader() is not None
        ):
            times.append(self._revoke_at_s)
        return min(times, default=None)

    def handle(self, event: Event, now_s: float) -> list[Effect]:
        """Handle an event; return what to do now, in order.

        Args:
            now_s: Monotonic time; never less than before.
        """
        effects: list[Effect] = []
        self._apply_event(event, now_s, effects)
        self._end_term_if_needed(now_s, effects)
        self._maintain_lease(now_s, effects)
        self._campaign_or_revoke_dead_leader(now_s, effects)
        return effects

    def _apply_event(self, event: Event, now_s: float, effects: list[Effect]) -> None:
        match event:
            case Tick():
                pass
            case StoreObserved():
                self._observe_store(event, effects)
            case LeaseGranted() | LeaseRenewed():
                self._extend_lease(event)
            case LeaseGrantFailed():
                self._operations_in_flight.discard(GrantLease)
                self._retry_at_s = now_s + RETRY_INTERVAL_S
            case LeaseRenewalFailed():
                self._schedule_renewal_retry(now_s)
            case LeaseEnded():
                self._forget_ended_lease(event)
            case SoleLeaseChanged():
                self._update_sole_lease(event)
            case CampaignWon():
                self._operations_in_flight.discard(Campaign)
                self._begin_term(
                    event.lease, Epoch(event.generation, event.create_revision), effects
                )
            case CampaignFailed():
                self._operations_in_flight.discard(Campaign)
                self._campaign_after_revision = max(self._campaign_after_revision, event.revision)
                self._retry_at_s = now_s + RETRY_INTERVAL_S
            case LeaderProvedDead():
                self._death_proof_by_revision = {event.create_revision: event.reason}
            case RevokeAttempted():
                self._operations_in_flight.discard(RevokeLease)
                self._revoke_at_s = now_s + RETRY_INTERVAL_S
            case EpochSeen():
                self._record_highest_epoch(event.epoch, effects)
            case TermEnded():
                self._resume_following()
            case SchedulerStopping():
                self._is_stopping = True
            case _:
                assert_never(event)

    def _observe_store(self, event: StoreObserved, effects: list[Effect]) -> None:
        self._last_observed_store = event
        self._record_store_position(Epoch(event.generation, event.revision), effects)
        if event.leader is not None:
            self._record_highest_epoch(_epoch_of(event.leader), effects)

    def _schedule_renewal_retry(self, now_s: float) -> None:
        self._operations_in_flight.discard(RenewLease)
        if self._lease is not None:
            lease = self._lease
            self._lease = _Lease(lease.lease, lease.valid_until_s, now_s + RETRY_INTERVAL_S)

    def _forget_ended_lease(self, event: LeaseEnded) -> None:
        self._operations_in_flight.discard(RenewLease)
        if self._lease is not None and self._lease.lease == event.lease:
            self._lease = None

    def _update_sole_lease(self, event: SoleLeaseChanged) -> None:
        if self._role is Role.LEADING and event.epoch == self._epoch:
            self._sole_lease_until_s = event.valid_until_s

    def _resume_following(self) -> None:
        if self._role is Role.ENDING:
            self._role = Role.FOLLOWING

    def _record_store_position(self, position: Epoch, effects: list[Effect]) -> None:
        """Record the store's position, and mark it permanently if it went back."""
        if (
            position < self._highest_store_position
            and self._highest_store_position.create_revision != RESTORED_STORE_MARKER
        ):
            self._highest_store_position = Epoch(
                self._highest_store_position.generation, RESTORED_STORE_MARKER
            )
            effects.append(PersistEpoch(self._highest_epoch))
        self._highest_store_position = max(self._highest_store_position, position)

    def _record_highest_epoch(self, epoch: Epoch, effects: list[Effect]) -> None:
        if epoch > self._highest_epoch:
            self._highest_epoch = epoch
            effects.append(PersistEpoch(epoch))

    def _extend_lease(self, event: LeaseGranted | LeaseRenewed) -> None:
        """Record until when the lease is certainly valid. A late response never shortens that."""
        self._operations_in_flight.discard(
            GrantLease if isinstance(event, LeaseGranted) else RenewLease
        )
        until_s = event.sent_at_s + event.ttl_s
        held = self._lease
        if isinstance(event, LeaseRenewed):
            if held is None or held.lease != event.lease:
                return
            until_s = max(until_s, held.valid_until_s)
        self._lease = _Lease(event.lease, until_s, event.sent_at_s + event.ttl_s / RENEWALS_PER_TTL)

    def _begin_term(self, lease: LeaseId, epoch: Epoch, effects: list[Effect]) -> None:
        """Begin a term, unless the lease that it was won with is gone or the scheduler stops."""
        if self._role is not Role.FOLLOWING or self._is_stopping:
            return
        if self._lease is None or self._lease.lease != lease:
            return
        self._role = Role.LEADING
        self._epoch = epoch
        self._record_highest_epoch(epoch, effects)
        effects.append(StartTerm(epoch))

    def _end_term_if_needed(self, now_s: float, effects: list[Effect]) -> None:
        """End the term if there is a reason."""
        if self._role is not Role.LEADING:
            return
        reason = self._reason_to_end_term(now_s)
        if reason:
            self._role, self._sole_lease_until_s = Role.ENDING, 0.0
            effects.append(EndTerm(reason))

    def _reason_to_end_term(self, now_s: float) -> str:
        if self._is_stopping:
            return "the scheduler is stopping"
        if not self.lease_valid_until_s:
            return "the lease expired or was revoked"
        if now_s >= self.lease_valid_until_s - STEP_DOWN_MARGIN_S:
            return "the lease could not be renewed"
        if self._highest_epoch > self._epoch:
            return "a higher epoch was seen"
        observed = self._last_observed_store
        if (
            observed is not None
            and Epoch(observed.generation, observed.revision) < self._highest_store_position
        ):
            return "the store's revision went backwards"
        if observed is None or observed.revision < self._epoch.create_revision:
            return ""
        if observed.generation != self._epoch.generation:
            return "the generation has changed"
        if (
            observed.leader is None
            or observed.leader.create_revision != self._epoch.create_revision
        ):
            return "the leader key is gone"
        return ""

    def _maintain_lease(self, now_s: float, effects: list[Effect]) -> None:
        """Keep one lease: request it, renew it, drop it when it may have expired."""
        if self._lease is not None and now_s >= self._lease.valid_until_s:
            self._lease = None
        if self._is_stopping:
            if self._role is Role.FOLLOWING and self._lease is not None:
                self._request_operation(
                    RevokeLease(self._lease.lease, "the scheduler is stopping"), effects
                )
                self._lease = None
        elif self._lease is None:
            if now_s >= self._retry_at_s:
                self._request_operation(GrantLease(self._config.ttl_s), effects)
        elif now_s >= self._lease.renew_at_s:
            self._request_operation(RenewLease(self._lease.lease), effects)

    def _campaign_or_revoke_dead_leader(self, now_s: float, effects: list[Effect]) -> None:
        """Campaign for the leader key, or revoke it if its holder is dead."""
        observed, lease = self._last_observed_store, self._lease
        if observed is None or self._role is not Role.FOLLOWING or self._is_stopping:
            return
        if observed.leader is not None:
            if lease is not None and self._has_won_without_response(observed.leader):
                self._begin_term(lease.lease, _epoch_of(observed.leader), effects)
            elif (
                revoke := self._revocation_of_dead_leader()
            ) is not None and now_s >= self._revoke_at_s:
                self._request_operation(revoke, effects)
                if lease is not None and revoke.lease == lease.lease:
                    self._lease = None
                    self._maintain_lease(now_s, effects)  # another one is wanted at once
            return
        self._death_proof_by_revision.clear()
        ineligibility = self._ineligibility_reason(observed)
        if ineligibility != self._reported_ineligibility:
            self._reported_ineligibility = ineligibility
            effects.append(ReportIneligible(ineligibility))
        if self._may_campaign() and lease is not None and now_s >= self._retry_at_s:
            self._request_operation(Campaign(lease.lease, observed.generation), effects)

    def _has_won_without_response(self, leader: Leader) -> bool:
        """Return whether the key is ours although the campaign's response was lost.

        A key below an epoch that was seen in the meantime does not count.
        """
        is_ours = self._lease is not None and leader.record.lease == self._lease.lease
        epoch = _epoch_of(leader)
        return is_ours and epoch > self._epoch and epoch >= self._highest_epoch

    def _revocation_of_dead_leader(self) -> RevokeLease | None:
        """Return the revocation of the leader's lease if the leader is proved dead, or None."""
        leader = None if self._last_observed_store is None else self._last_observed_store.leader
        if leader is None or self._role is not Role.FOLLOWING or self._is_stopping:
            return None
        reason = self._death_proof_by_revision.get(leader.create_revision, "")
        if leader.record.scheduler_id == self._config.scheduler_id:
            if Campaign in self._operations_in_flight or self._has_won_without_response(leader):
                return None
            reason = "it is an earlier term or process of this scheduler"
        elif leader.record.sole_lease:  # its holder grants singleton leases until that expires
            return None
        lease = LeaseId(leader.record.sole_lease or leader.record.lease)
        return RevokeLease(lease, reason) if reason else None

    def _may_campaign(self) -> bool:
        observed = self._last_observed_store
        return (
            observed is not None
            and observed.leader is None
            and self._role is Role.FOLLOWING
            and not self._is_stopping
            and observed.revision >= self._campaign_after_revision
            and not self._ineligibility_reason(observed)
        )

    def _ineligibility_reason(self, observed: StoreObserved) -> str:
        """Return why this scheduler may not lead with the present store, or "".

        The epoch that it would lead with is above (generation, revision of the store).
        """
        peak = max(self._highest_epoch, self._highest_store_position)
        if peak <= Epoch(observed.generation, observed.revision):
            return ""
        if peak.create_revision == RESTORED_STORE_MARKER:
            return (
                f"the store of generation {peak.generation} went back to an earlier revision: it "
                "was restored from a backup, or is a different store"
            )
        # Omit the store's revision, which grows with each write, so that this is logged only once.
        return (
            f"generation {peak.generation}, revision {peak.create_revision} was seen before, which "
            f"this store of generation {observed.generation} has not reached: it was restored "
            "from a backup, or is a different store"
        )

    def _request_operation(self, effect: Effect, effects: list[Effect]) -> None:
        """Request a store operation, unless one of its kind is in flight."""
        if type(effect) not in self._operations_in_flight:
            self._operations_in_flight.add(type(effect))
            effects.append(effect)


def is_sole_manager(snapshot: Snapshot) -> bool:
    """Return whether the leader has no successor, and so should hold a long lease.

    A manager whose scheduler is down still counts. So does an upgrade: it may go back to a release
    that cannot revoke the long lease of a crashed scheduler.
    """
    leader, upgrade = snapshot.leader, snapshot.upgrade
    return (
        leader is not None
        and snapshot.schedulers.keys() <= {leader.record.scheduler_id}
        and (upgrade is None or not upgrade.has_extended_leases)
        and sum(node.is_manager for node in snapshot.nodes.values()) <= 1
    )


def _epoch_of(leader: Leader) -> Epoch:
    return Epoch(leader.record.generation, leader.create_revision)
