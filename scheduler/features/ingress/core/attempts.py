"""Computes a certificate's record and events after an attempt to obtain it, or as it expires."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Final

from dray.cluster.problem_kinds import ProblemKind
from dray.errors import DrayError, FailedPrecondition
from dray.model import EventKind, EventLevel
from dray.scheduler.features.ingress.core.errors import CaError
from dray.scheduler.state.core.ingress.renewal import issuer_of_certificate, renewal_due_unix_s
from dray.scheduler.state.core.ingress.routes import LOCAL_ISSUER, RequiredCertificate
from dray.scheduler.state.core.ingress.status import (
    certificate_warnings,
    describe_failure,
    format_time,
    is_expiring,
)
from dray.scheduler.state.core.symptoms import Symptom
from dray.scheduler.store.core.events import EventDraft
from dray.scheduler.store.core.records import IngressKey
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import Problem

ERROR_MESSAGE_CHARS_MAX: Final = 500

_Change = tuple[IngressKey, tuple[EventDraft, ...]]
CERTIFICATE_GRACE_S: Final = 300.0  # DNS may be set up after the deployment


@dataclass(frozen=True, slots=True)
class Attempt:
    """A finished attempt to obtain a certificate.

    Attributes:
        requested_unix_s: The record's field of that name when the attempt began.
        ended_unix_s: When it ended.
    """

    required: RequiredCertificate
    requested_unix_s: float
    ended_unix_s: float


def record_certificate(old: IngressKey, attempt: Attempt, issued: IngressKey) -> _Change:
    """Return the record with a new certificate, and its events."""
    required = attempt.required
    if renewal_due_unix_s(issued, required) <= attempt.ended_unix_s:  # it would be ordered forever
        if _has_failure_of(old, attempt):
            return old, ()
        late = FailedPrecondition(
            "the new certificate has already expired according to the managers' clock"
        )
        return record_failure(replace(issued, failures=old.failures), attempt, late)
    if old.public == issued.public or (required.issuer == LOCAL_ISSUER and not old.problem):
        return issued, ()  # thousands of local names would displace all other events
    text = f"{issued.name} has a new certificate, valid until {format_time(issued.ends_unix_s)}"
    return issued, (_draft_event(issued, EventLevel.INFO, text, "certificate issued"),)


def record_failure(old: IngressKey, attempt: Attempt, error: DrayError) -> _Change:
    """Return the record after a failed attempt, which keeps its certificate, and its events."""
    if _has_failure_of(old, attempt):
        return old, ()
    required, now_unix_s = attempt.required, attempt.ended_unix_s
    certificate_issuer = issuer_of_certificate(old)
    retry_after_s = error.retry_after_s if isinstance(error, CaError) else 0.0
    is_request_served = old.requested_unix_s == attempt.requested_unix_s
    record = replace(
        old,
        issuer=required.issuer,
        certificate_issuer="" if certificate_issuer == required.issuer else certificate_issuer,
        problem=str(error).encode(errors="replace").decode()[:ERROR_MESSAGE_CHARS_MAX],
        failures=(old.failures if old.issuer == required.issuer else 0) + (not error.retryable),
        failed_unix_s=now_unix_s,
        retry_after_unix_s=now_unix_s + retry_after_s if retry_after_s else 0.0,
        requested_unix_s=0.0 if is_request_served else old.requested_unix_s,
    )
    if error.retryable and record.problem == old.problem:  # it may be retried every few seconds
        return record, ()
    text = describe_failure(record)
    return record, (_draft_event(record, EventLevel.WARNING, text, "certificate failed"),)


def review_certificate(
    key: IngressKey, required: RequiredCertificate, now_unix_s: float
) -> _Change:
    """Report once that a certificate expires soon, and once that it has; drop an obsolete failure.

    Returns `key` itself if nothing changes.
    """
    is_due = renewal_due_unix_s(key, required, now_unix_s) <= now_unix_s
    if not key.public or (is_due and not key.problem):
        return key, ()  # the attempt that is due comes first
    if key.problem and key.issuer != required.issuer:  # that issuer is no longer asked
        key = replace(
            key,
            issuer=issuer_of_certificate(key),
            certificate_issuer="",
            problem="",
            failures=0,
            retry_after_unix_s=0.0,
        )
    reported_unix_s = key.expiry_reported_unix_s
    if reported_unix_s > now_unix_s:  # by a clock that was ahead
        reported_unix_s = 0.0
    if reported_unix_s < key.ends_unix_s <= now_unix_s:
        level, verb, reason = EventLevel.ERROR, "expired", "certificate expired"
    elif is_expiring(key, now_unix_s) and not is_expiring(key, reported_unix_s):
        level, verb, reason = EventLevel.WARNING, "expires", "certificate expiring"
    else:
        return key, ()
    text = f"the certificate of {key.name} {verb} on {format_time(key.ends_unix_s)}"
    event = _draft_event(key, level, f"{text}: see `dray ingress status`", reason)
    return replace(key, expiry_reported_unix_s=now_unix_s), (event,)


def _has_failure_of(key: IngressKey, attempt: Attempt) -> bool:
    """Return whether an attempt's failure is already stored, by a write whose response was lost."""
    return bool(key.problem) and key.failed_unix_s == attempt.ended_unix_s


def _draft_event(key: IngressKey, level: EventLevel, text: str, reason: str) -> EventDraft:
    fields = (("host", key.name), ("issuer", key.issuer))
    return EventDraft(EventKind.CLUSTER, level, f"certificate {key.name}", text, reason, fields)


def list_certificate_symptoms(snapshot: Snapshot, now_unix_s: float) -> Iterator[Symptom]:
    """Yield the ingress certificates that cannot be obtained, or expire."""
    statuses = certificate_warnings(snapshot, now_unix_s)
    owners = {
        host: (key.project, key.service)
        for key, record in (snapshot.services.items() if statuses else ())
        for route in record.spec.dray.ingress
        for host in route.hosts
    }
    for status in statuses:
        verb = "has expired" if status.ends_unix_s <= now_unix_s else "expires"
        parts = (
            f"its certificate {verb} on {format_time(status.ends_unix_s)}" * status.is_expiring,
            f"no new certificate: {status.problem}" * bool(status.problem),
        )
        project, service = owners.get(status.host, ("", ""))
        message = "; ".join(filter(None, parts))
        problem = Problem(
            ProblemKind.CERTIFICATE,
            status.host,
            project,
            service,
            "",
            message,
            "dray ingress status",
        )
        yield Symptom("certificate", CERTIFICATE_GRACE_S, problem)
