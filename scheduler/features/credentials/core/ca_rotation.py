"""Drafts the writes that rotate the cluster's CA, and retire the older CAs."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Final

from dray.errors import FailedPrecondition
from dray.names import NodeId
from dray.scheduler.access.core.ca_rotation import active_cas, describe_cas, find_old_ca_dependents
from dray.scheduler.access.core.deploy_keys import select_needed_cross_signatures
from dray.scheduler.access.core.etcd_ca_rotation import (
    managers_not_ready_for_rotation,
    managers_on_old_ca,
)
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.planning.reconcile import NodeObservation
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import CA_KEY, token_key
from dray.scheduler.store.core.records import AuthorityRecord, SigningKey
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, CompareField, Delete, Operation, Put
from dray.views import ReplaceAuthorityResponse, RetireAuthoritiesResponse

__all__ = ["add_signing_ca", "retire_old_cas"]

_CAS_MAX: Final = 8
_LISTED_NODES_MAX: Final = 5  # nodes in a message


def add_signing_ca(
    snapshot: Snapshot, new: SigningKey, of_store: SigningKey, call: WriteContext
) -> Draft:
    """Add a new signing CA; the older ones stay trusted.

    Args:
        snapshot: The stored state.
        new: The CA for nodes and users.
        of_store: The CA for etcd, used if etcd is managed and all managers are ready for it.
        call: The write's context.

    Raises:
        FailedPrecondition: There are too many CAs.
    """
    record = _authority_record(snapshot)
    if len(record.cluster) >= _CAS_MAX:
        raise FailedPrecondition(
            f"there are {_CAS_MAX} CAs already",
            hint="stop trusting the older ones: `dray authority replace --finish`",
        )
    changed = dataclasses.replace(record, cluster=(new, *record.cluster))
    blocking_managers = managers_not_ready_for_rotation(snapshot) if record.store else ()
    if record.store and not blocking_managers:
        changed = dataclasses.replace(changed, store=(of_store, *record.store))
    reply = ReplaceAuthorityResponse(
        authorities=describe_cas(changed, call.now_unix_s), managers=blocking_managers
    )
    return _authority_draft(snapshot, changed, reply)


def retire_old_cas(
    snapshot: Snapshot,
    observed: Mapping[NodeId, NodeObservation],
    call: WriteContext,
    *,
    caller: str,
    away: tuple[str, ...] = (),
    cross_signatures: Sequence[bytes] = (),
    force: bool,
) -> Draft:
    """Trust only the signing CA, and delete the tokens that were created before it.

    Args:
        snapshot: The stored state.
        observed: The leader's view of nodes.
        call: The write's context.
        caller: Name of the calling user.
        away: Addresses of etcd servers that do not respond.
        cross_signatures: Of all CAs, newest first; those that deploy keys need are kept.
        force: Proceed even if nodes or managers still depend on an older CA.

    Raises:
        FailedPrecondition: They do, or the new CA does not sign yet.
    """
    record = _authority_record(snapshot)
    active = active_cas(record, call.now_unix_s)
    if active[0] != record.cluster[0]:
        raise FailedPrecondition(
            "the new CA does not sign yet", retryable=True, hint="try again in 10 s"
        )
    dependents = find_old_ca_dependents(snapshot, observed, call.now_unix_s)
    if caller in dependents.users:
        raise FailedPrecondition(
            "you would lock yourself out: your certificate is from an older CA",
            hint="get a new one first: `dray context renew`",
        )
    if dependents.nodes and not force:
        more = len(dependents.nodes) - _LISTED_NODES_MAX
        names = ", ".join(dependents.nodes[:_LISTED_NODES_MAX]) + (
            f" and {more} more" if more > 0 else ""
        )
        raise FailedPrecondition(
            f"these nodes have no certificate from the new CA yet: {names}",
            hint="connected nodes get one within 5 minutes; with `--force` the others have to "
            "join again",
        )
    is_store_replaced = len(record.store) > 1
    if is_store_replaced and (lagging := (*managers_on_old_ca(snapshot), *away)) and not force:
        raise FailedPrecondition(
            f"etcd has no certificate from its new CA yet on: {', '.join(lagging)}",
            hint="running managers get one within seconds; with `--force` those that are offline "
            "have to join again",
        )
    kept = select_needed_cross_signatures(snapshot, cross_signatures)
    changed = AuthorityRecord(active[:1], record.store[:1], kept)
    reply = RetireAuthoritiesResponse(
        authorities=describe_cas(changed, call.now_unix_s),
        nodes=dependents.nodes,
        users=dependents.users,
        tokens=dependents.tokens,
        managers=tuple(sorted(scheduler.address for scheduler in snapshot.schedulers.values()))
        if is_store_replaced
        else (),
    )
    return _authority_draft(
        snapshot, changed, reply, *(Delete(token_key(token_id)) for token_id in dependents.tokens)
    )


def _authority_record(snapshot: Snapshot) -> AuthorityRecord:
    assert snapshot.authority is not None, "certificates without a CA"
    return snapshot.authority


def _authority_draft(
    snapshot: Snapshot,
    record: AuthorityRecord,
    reply: ReplaceAuthorityResponse | RetireAuthoritiesResponse,
    *more: Operation,
) -> Draft:
    return Draft(
        (Compare(CA_KEY, CompareField.MOD_REVISION, snapshot.mod_revisions[CA_KEY]),),
        (Put(CA_KEY, encode(record)), *more),
        dataclasses.replace(snapshot, authority=record),
        reply,
    )
