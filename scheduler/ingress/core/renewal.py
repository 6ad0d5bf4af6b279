"""Computes when an ingress certificate is due for renewal, with backoff after failures."""

from __future__ import annotations

import math
from typing import Final

from dray.scheduler.ingress.core.routes import LOCAL_ISSUER, RequiredCertificate
from dray.scheduler.store.core.records import IngressKey

__all__ = ["LOCAL_CERTIFICATE_VALIDITY_S", "renewal_due_unix_s", "retry_backoff_s"]

LOCAL_CERTIFICATE_VALIDITY_S: Final = 90 * 86_400.0  # from the day on which the local CA issues it
RENEW_AT_VALIDITY_FRACTION: Final = 2 / 3  # of a certificate's validity
TRANSIENT_RETRY_S: Final = 5.0  # after a transient error
# Let's Encrypt allows five failures an hour per name; retries wait 1, 4, 16, … minutes.
BACKOFF_INITIAL_S: Final = 60.0
BACKOFF_FACTOR: Final = 4.0
BACKOFF_MAX_S: Final = 6 * 3_600.0


def retry_backoff_s(failures: int) -> float:
    """Return the delay before the next attempt.

    Args:
        failures: Consecutive failures; 0: the error was not the issuer's fault.
    """
    if not failures:
        return TRANSIENT_RETRY_S
    return float(min(BACKOFF_INITIAL_S * BACKOFF_FACTOR ** min(failures - 1, 10), BACKOFF_MAX_S))


def renewal_due_unix_s(
    key: IngressKey | None, required: RequiredCertificate, now_unix_s: float = math.inf
) -> float:
    """Return the wall-clock time at which to issue a certificate; infinity: never.

    Args:
        key: The stored certificate, if any.
        required: The required certificate.
        now_unix_s: Wall clock; stored times after it come from a clock that was ahead.
    """
    if key is None or key.issuer != required.issuer:
        return 0.0
    if key.problem:
        is_misdated = key.failed_unix_s > now_unix_s + BACKOFF_INITIAL_S
        return 0.0 if is_misdated else key.failed_unix_s + retry_backoff_s(key.failures)
    validity_s = key.ends_unix_s - key.begins_unix_s
    if key.issuer == LOCAL_ISSUER:  # other issuers have their own clock
        if key.begins_unix_s > now_unix_s:
            return 0.0
        validity_s = min(validity_s, LOCAL_CERTIFICATE_VALIDITY_S)  # the rest is backdating
    if required.project:
        return math.inf  # a changed secret changes the issuer string
    return key.ends_unix_s - validity_s + RENEW_AT_VALIDITY_FRACTION * validity_s
