"""Diagnoses why a node's TLS handshake fails: an expired certificate, another CA or a wrong clock.

TLS only closes the connection. But a scheduler presents its own certificate first and renews it
daily, so that certificate reveals the date, and thus whether the node's clock or its certificate is
at fault.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from dray.access.certificate_info import SERVER_RENEWAL_INTERVAL_S, Validity
from dray.addresses import HostPort
from dray.node.certificate.core.renewal_timing import format_rough_duration, format_utc_time

_SKEW_TOLERANCE_S: Final = 3_600.0
_SET_CLOCK_COMMAND: Final = "`timedatectl set-ntp true`"


@dataclass(frozen=True, slots=True)
class HandshakeResult:
    """The result of a TLS handshake with a scheduler.

    Attributes:
        server_validity: The validity period of its certificate; None if the node does not trust its
            CA.
        is_client_cert_accepted: Whether it accepts the node's certificate.
    """

    address: HostPort
    server_validity: Validity | None
    is_client_cert_accepted: bool = False


@dataclass(frozen=True, slots=True)
class TlsDiagnosis:
    """Why a node's TLS connections fail.

    Attributes:
        problem: What is wrong.
        remedy: The command or action that fixes it.
        is_clock_problem: Whether the host's clock is at fault, rather than a certificate.
    """

    problem: str
    remedy: str
    is_clock_problem: bool = False


def diagnose_tls_failure(
    node_validity: Validity,
    handshake: HandshakeResult | None,
    now_unix_s: float,
    *,
    is_issued: bool,
) -> TlsDiagnosis | None:
    """Return why the TLS handshake fails, or None if there is no sign that it does.

    Args:
        node_validity: The validity period of the node's certificate.
        handshake: The result of a handshake; None if no scheduler responds.
        is_issued: Whether the cluster's CA issues the certificates, rather than an external CA.
    """
    if handshake is None:
        return _check_clock(node_validity, now_unix_s) or _check_expiry(
            node_validity, "ADDRESS", now_unix_s, is_issued
        )
    server_validity, address = handshake.server_validity, str(handshake.address)
    if server_validity is None:
        problem = f"the scheduler at {address} has a certificate from another CA"
        return TlsDiagnosis(problem, _describe_remedy(address, is_issued))
    if (
        handshake.is_client_cert_accepted
        and server_validity.not_before_unix_s <= now_unix_s <= server_validity.expires_unix_s
    ):
        return None
    age_max_s = SERVER_RENEWAL_INTERVAL_S if is_issued else math.inf
    if clock := _check_clock(server_validity, now_unix_s, age_max_s):
        return clock
    if now_unix_s > server_validity.expires_unix_s:
        expiry = format_utc_time(server_validity.expires_unix_s)
        problem = f"the certificate of the scheduler at {address} expired on {expiry}"
        return TlsDiagnosis(
            problem, f"renew it, or correct this node's clock: {_SET_CLOCK_COMMAND}"
        )
    return _check_expiry(node_validity, address, now_unix_s, is_issued) or TlsDiagnosis(
        f"the scheduler at {address} refuses this node's certificate",
        _describe_remedy(address, is_issued),
    )


def _check_expiry(
    validity: Validity, address: str, now_unix_s: float, is_issued: bool
) -> TlsDiagnosis | None:
    if now_unix_s <= validity.expires_unix_s:
        return None
    problem = f"this node's certificate expired on {format_utc_time(validity.expires_unix_s)}"
    return TlsDiagnosis(problem, _describe_remedy(address, is_issued))


def _describe_remedy(address: str, is_issued: bool) -> str:
    if is_issued:
        return f"`dray join {address} --token …`: the node keeps its id and its containers"
    return "give it a certificate from the schedulers' CA (tls_cert)"


def _check_clock(
    validity: Validity, now_unix_s: float, age_max_s: float = math.inf
) -> TlsDiagnosis | None:
    """Return a clock problem if a certificate's issue time proves that the clock is wrong.

    Args:
        validity: The validity period of a certificate that has already been issued.
    """
    age_s = now_unix_s - validity.issued_unix_s
    skew_s = min(0.0, age_s) or max(0.0, age_s - age_max_s)
    if abs(skew_s) <= _SKEW_TOLERANCE_S:
        return None
    side = "fast" if skew_s > 0 else "slow"
    problem = (
        f"this node's clock says {format_utc_time(now_unix_s)} "
        f"and is at least {format_rough_duration(abs(skew_s))} {side}"
    )
    return TlsDiagnosis(problem, f"set it: {_SET_CLOCK_COMMAND}", is_clock_problem=True)
