"""Computes when an ingress certificate is due for renewal, with backoff after failures."""

from __future__ import annotations

import math
import zlib
from typing import Final

from dray.cluster.certificates import is_acme_issuer
from dray.cluster.ingress import is_staging
from dray.scheduler.state.core.ingress.routes import LOCAL_ISSUER, RequiredCertificate
from dray.scheduler.store.core.records import IngressKey
from dray.utils.backoff import Backoff

LOCAL_CERTIFICATE_VALIDITY_S: Final = 90 * 86_400.0  # from the day on which the local CA issues it
RENEW_AT_VALIDITY_FRACTION: Final = 2 / 3  # of a certificate's validity
SUGGESTED_VALIDITY_FRACTION_MAX: Final = 0.8  # a later renewal would leave no time for retries
TRANSIENT_RETRY_S: Final = 5.0  # after a transient error
# Let's Encrypt allows five failures an hour per name; retries wait 1, 4, 16, … minutes.
BACKOFF: Final = Backoff(first_s=60.0, max_s=6 * 3_600.0, factor=4.0)


def retry_backoff_s(failures: int) -> float:
    """Return the delay before the next attempt.

    Args:
        failures: Consecutive failures; 0: the error was not the issuer's fault.
    """
    if not failures:
        return TRANSIENT_RETRY_S
    return BACKOFF.step_s(failures)


def retry_due_unix_s(key: IngressKey) -> float:
    """Return when a failed attempt is retried: after its backoff and the CA's Retry-After."""
    return max(key.failed_unix_s + retry_backoff_s(key.failures), key.retry_after_unix_s)


def issuer_of_certificate(key: IngressKey) -> str:
    """Return who issued a record's certificate; empty: it has none."""
    return (key.certificate_issuer or key.issuer) if key.public else ""


def choose_renewal_unix_s(key: IngressKey, start_unix_s: float, end_unix_s: float) -> float:
    """Return a time in the CA's renewal window; it is spread evenly, and the same at every poll."""
    chosen_unix_s = start_unix_s + (end_unix_s - start_unix_s) * zlib.crc32(key.public) / 2**32
    validity_s = key.ends_unix_s - key.begins_unix_s
    latest_unix_s = key.begins_unix_s + SUGGESTED_VALIDITY_FRACTION_MAX * validity_s
    return min(max(chosen_unix_s, key.begins_unix_s), latest_unix_s)


def renewal_due_unix_s(
    key: IngressKey | None, required: RequiredCertificate, now_unix_s: float = math.inf
) -> float:
    """Return the wall-clock time at which to issue a certificate; infinity: never.

    Args:
        key: The stored certificate, if any.
        now_unix_s: Wall clock; stored times after it come from a clock that was ahead.
    """
    if key is None or key.requested_unix_s:
        return 0.0
    if key.problem and key.issuer == required.issuer:
        is_misdated = key.failed_unix_s > now_unix_s + BACKOFF.first_s
        return 0.0 if is_misdated else retry_due_unix_s(key)
    issuer = issuer_of_certificate(key)
    if is_acme_issuer(issuer) and is_acme_issuer(required.issuer):
        # Another CA replaces a certificate when it is due anyway. But no client trusts a staging
        # CA: its certificates go at once, and it replaces only those that have expired.
        if is_staging(issuer) != is_staging(required.issuer):
            return 0.0 if is_staging(issuer) else key.ends_unix_s
    elif issuer != required.issuer:
        return 0.0
    validity_s = key.ends_unix_s - key.begins_unix_s
    if issuer == LOCAL_ISSUER:  # other issuers have their own clock
        if key.begins_unix_s > now_unix_s:
            return 0.0
        validity_s = min(validity_s, LOCAL_CERTIFICATE_VALIDITY_S)  # the rest is backdating
    if required.project:
        return math.inf  # a changed secret changes the issuer string
    default_unix_s = key.ends_unix_s - validity_s + RENEW_AT_VALIDITY_FRACTION * validity_s
    return key.suggested_renewal_unix_s or default_unix_s
