"""Describes the state of the ingress certificates, for the API, events and metrics."""

from __future__ import annotations

import datetime
import math
import shlex
from typing import Final

from dray.scheduler.state.core.ingress.renewal import (
    issuer_of_certificate,
    renewal_due_unix_s,
    retry_due_unix_s,
)
from dray.scheduler.state.core.ingress.routes import RequiredCertificate, required_certificates
from dray.scheduler.store.core.records import IngressKey
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import CertificateStatus

# A certificate is expiring with less than both left. Renewal begins well before that.
EXPIRY_WARNING_S: Final = 14 * 86_400.0
EXPIRY_WARNING_VALIDITY_FRACTION: Final = 1 / 6
WARNINGS_MAX: Final = 100
STATUSES_MAX: Final = 10_000  # items of one list on the wire


def is_expiring(key: IngressKey, now_unix_s: float) -> bool:
    """Return whether a record's certificate expires soon, or has expired."""
    validity_s = key.ends_unix_s - key.begins_unix_s
    warning_s = min(EXPIRY_WARNING_S, EXPIRY_WARNING_VALIDITY_FRACTION * validity_s)
    return bool(key.public) and key.ends_unix_s - warning_s <= now_unix_s


def certificate_statuses(snapshot: Snapshot, now_unix_s: float) -> tuple[CertificateStatus, ...]:
    """Return the state of each certificate that a route needs, by host name."""
    required = sorted(required_certificates(snapshot).items())[:STATUSES_MAX]
    return tuple(
        _build_status(snapshot.ingress_keys.get(host) or IngressKey(host), certificate, now_unix_s)
        for host, certificate in required
    )


def certificate_warnings(snapshot: Snapshot, now_unix_s: float) -> tuple[CertificateStatus, ...]:
    """Return the certificates that fail or are expiring, the earliest expiry first."""
    keys = snapshot.ingress_keys
    troubled = {name for name, key in keys.items() if key.problem or is_expiring(key, now_unix_s)}
    required = required_certificates(snapshot) if troubled else {}
    hosts = sorted(troubled & required.keys(), key=lambda host: (keys[host].ends_unix_s, host))
    return tuple(
        _build_status(keys[host], required[host], now_unix_s) for host in hosts[:WARNINGS_MAX]
    )


def describe_failure(key: IngressKey) -> str:
    """Return why the last attempt failed, and when the next one starts."""
    text = f"no new certificate for {key.name}: {key.problem}"
    if not key.failures:  # a time would keep changing
        return f"{text}; next try in a few seconds"
    command = f"dray ingress renew {shlex.quote(key.name)}"
    return f"{text}; next try at {format_time(retry_due_unix_s(key))}, or run `{command}`"


def format_time(unix_s: float) -> str:
    """Return a time to the minute, in UTC."""
    return f"{datetime.datetime.fromtimestamp(unix_s, datetime.UTC):%F %R} UTC"


def _build_status(
    key: IngressKey, required: RequiredCertificate, now_unix_s: float
) -> CertificateStatus:
    due_unix_s = renewal_due_unix_s(key, required, now_unix_s)
    return CertificateStatus(
        required.host,
        issuer_of_certificate(key),
        required.issuer,
        key.ends_unix_s,
        is_expiring(key, now_unix_s),
        key.problem,
        key.failures,
        0.0 if math.isinf(due_unix_s) else due_unix_s or now_unix_s,
        bool(key.requested_unix_s),
    )
