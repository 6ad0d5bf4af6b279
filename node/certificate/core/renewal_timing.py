"""Computes when to renew the node's certificate, and when to warn that it will expire."""

from __future__ import annotations

import datetime
from typing import Final

from dray.access.certificate_info import Validity

_RENEW_AT_REMAINING_FRACTION: Final = 1 / 3  # share of the validity period that is left
# Share of the validity period: nodes that joined together spread out.
_JITTER_FRACTION: Final = 1 / 30
_ROTATION_JITTER_S: Final = 240.0
_WARN_AT_REMAINING_FRACTION: Final = 1 / 12
_WARN_BEFORE_EXPIRY_S: Final = 7 * 86_400.0
_POLLS_PER_VALIDITY_MIN: Final = 60  # minimum number of polls in a validity period
_POLL_INTERVAL_S: Final = 10.0
_RETRY_MIN_S: Final = 10.0
_RETRY_MAX_S: Final = 3_600.0


def compute_renewal_unix_s(validity: Validity, jitter: float) -> float:
    """Return when to renew a certificate.

    Args:
        jitter: Jitter from 0 to 1, drawn once per certificate.
    """
    return validity.expires_unix_s - validity.lifetime_s * (
        _RENEW_AT_REMAINING_FRACTION - _JITTER_FRACTION * jitter
    )


def renew_after_rotation_unix_s(validity: Validity, now_unix_s: float, jitter: float) -> float:
    """Return when to renew a certificate after a CA rotation.

    Args:
        now_unix_s: When the rotation was noticed.
        jitter: Jitter from 0 to 1, which spreads the renewals of many nodes.
    """
    return now_unix_s + jitter * min(
        _ROTATION_JITTER_S, validity.lifetime_s / _POLLS_PER_VALIDITY_MIN
    )


def retry_bounds_s(validity: Validity) -> tuple[float, float]:
    """Return the initial and maximum retry delay, each at most 1/60 of the validity period."""
    share_s = validity.lifetime_s / _POLLS_PER_VALIDITY_MIN
    return min(_RETRY_MIN_S, share_s), min(_RETRY_MAX_S, share_s)


def poll_interval_s(validity: Validity) -> float:
    """Return the interval between checks of whether a renewal is due."""
    return min(_POLL_INTERVAL_S, validity.lifetime_s / _POLLS_PER_VALIDITY_MIN)


def is_expiring_soon(validity: Validity, now_unix_s: float) -> bool:
    """Return whether a certificate expires so soon that an operator should be warned."""
    return validity.expires_unix_s - now_unix_s < min(
        _WARN_BEFORE_EXPIRY_S, validity.lifetime_s * _WARN_AT_REMAINING_FRACTION
    )


def format_utc_time(unix_s: float) -> str:
    """Format a time for display, in UTC."""
    return f"{datetime.datetime.fromtimestamp(unix_s, datetime.UTC):%Y-%m-%d %H:%M} UTC"


def format_rough_duration(duration_s: float) -> str:
    """Format a duration in the largest unit of which it has at least two."""
    for unit_s, name in ((86_400, "days"), (3_600, "hours"), (60, "minutes")):
        if duration_s >= 2 * unit_s:
            return f"{duration_s / unit_s:.0f} {name}"
    return f"{duration_s:.0f} seconds"
