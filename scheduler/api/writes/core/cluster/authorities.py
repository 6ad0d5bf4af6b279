"""Replaces the cluster's authority, and retires the older ones."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Final

from dray.errors import FailedPrecondition
from dray.names import NodeId
from dray.scheduler.access.core.authorities import in_use, outdated, shown
from dray.scheduler.access.core.store_authority import behind, unready
from dray.scheduler.api.writes.core.draft import Call, Draft
from dray.scheduler.planning.reconcile import NodeObservation
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import AUTHORITY, token_key
from dray.scheduler.store.core.records import AuthorityRecord, SigningKey
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, CompareField, Delete, Operation, Put
from dray.views import ReplaceAuthorityResponse, RetireAuthoritiesResponse

__all__ = ["replace", "retire"]

_AUTHORITIES_MAX: Final = 8
_NAMED_MAX: Final = 5  # nodes in a message


def replace(snapshot: Snapshot, new: SigningKey, of_store: SigningKey, call: Call) -> Draft:
    """Let a new authority sign; the older ones stay trusted.

    Args:
        snapshot: What is stored.
        new: Signs for machines and people.
        of_store: Signs for etcd's servers, if dray runs them and all managers can follow.
        call: How it is written.

    Raises:
        FailedPrecondition: There are too many.
    """
    record = _record(snapshot)
    if len(record.cluster) >= _AUTHORITIES_MAX:
        raise FailedPrecondition(
            f"there are {_AUTHORITIES_MAX} authorities already",
            hint="stop trusting the older ones: `dray authority replace --finish`",
        )
    changed = dataclasses.replace(record, cluster=(new, *record.cluster))
    hindered = unready(snapshot) if record.store else ()
    if record.store and not hindered:
        changed = dataclasses.replace(changed, store=(of_store, *record.store))
    reply = ReplaceAuthorityResponse(authorities=shown(changed, call.now_unix_s), managers=hindered)
    return _draft(snapshot, changed, reply)


def retire(
    snapshot: Snapshot,
    observed: Mapping[NodeId, NodeObservation],
    call: Call,
    *,
    caller: str,
    away: tuple[str, ...] = (),
    force: bool,
) -> Draft:
    """Trust only the authority that signs; tokens that were made before it end.

    Args:
        snapshot: What is stored.
        observed: What the leader knows of nodes.
        call: How it is written.
        caller: Name of the user who asks for it.
        away: Addresses of etcd's servers that do not answer.
        force: Also when nodes or managers need an older one.

    Raises:
        FailedPrecondition: They do, or a new authority does not sign yet.
    """
    record = _record(snapshot)
    found = in_use(record, call.now_unix_s)
    if found[0] != record.cluster[0]:
        raise FailedPrecondition(
            "the new authority does not sign yet", retryable=True, hint="try again in 10 s"
        )
    left = outdated(snapshot, observed, call.now_unix_s)
    if caller in left.users:
        raise FailedPrecondition(
            "you would lock yourself out: your certificate is from an older authority",
            hint="get a new one first: `dray context renew`",
        )
    if left.nodes and not force:
        more = len(left.nodes) - _NAMED_MAX
        names = ", ".join(left.nodes[:_NAMED_MAX]) + (f" and {more} more" if more > 0 else "")
        raise FailedPrecondition(
            f"these machines have no certificate from the new authority yet: {names}",
            hint="connected machines get one within 5 minutes; with `--force` the others have to "
            "join again",
        )
    is_store_replaced = len(record.store) > 1
    if is_store_replaced and (needy := (*behind(snapshot), *away)) and not force:
        raise FailedPrecondition(
            f"etcd has no certificate from its new authority yet on: {', '.join(needy)}",
            hint="running managers get one within seconds; with `--force` those that are offline "
            "have to join again",
        )
    changed = dataclasses.replace(record, cluster=found[:1], store=record.store[:1])
    reply = RetireAuthoritiesResponse(
        authorities=shown(changed, call.now_unix_s),
        nodes=left.nodes,
        users=left.users,
        tokens=left.tokens,
        managers=tuple(sorted(each.address for each in snapshot.schedulers.values()))
        if is_store_replaced
        else (),
    )
    return _draft(snapshot, changed, reply, *(Delete(token_key(each)) for each in left.tokens))


def _record(snapshot: Snapshot) -> AuthorityRecord:
    assert snapshot.authority is not None, "certificates without an authority"
    return snapshot.authority


def _draft(
    snapshot: Snapshot,
    record: AuthorityRecord,
    reply: ReplaceAuthorityResponse | RetireAuthoritiesResponse,
    *more: Operation,
) -> Draft:
    return Draft(
        (Compare(AUTHORITY, CompareField.MOD_REVISION, snapshot.mod_revisions[AUTHORITY]),),
        (Put(AUTHORITY, encode(record)), *more),
        dataclasses.replace(snapshot, authority=record),
        reply,
    )
