"""Formats the state of ingress certificates."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from dray.cli.views.text import format_age, format_timestamp
from dray.cluster.certificates import is_acme_issuer
from dray.cluster.ingress import is_staging

if TYPE_CHECKING:
    from dray.views import CertificateStatus


_DAY_S: Final = 86_400.0


def describe_certificate(status: CertificateStatus, now_s: float) -> str:
    """Return a certificate's validity and issuer, or why it is missing and when it is retried."""
    failure = status.problem
    if failure and status.next_attempt_unix_s > now_s:
        failure += f"; next try in {format_age(now_s, status.next_attempt_unix_s)}"
    elif failure and status.next_attempt_unix_s:
        failure += "; trying again now"
    if not status.ends_unix_s:
        return (
            f"none yet: {failure}" if failure else f"waiting {_describe_issuer(status.next_issuer)}"
        )
    days = int((status.ends_unix_s - now_s) / _DAY_S)
    if status.ends_unix_s <= now_s:
        validity = "expired"
    elif status.is_expiring or days < 2:
        validity = f"expires in {format_age(now_s, status.ends_unix_s)}"
    else:
        validity = f"{days} more days"
    text = f"{validity}, {_describe_issuer(status.issuer)}"
    if failure:
        return f"{text}; renewal fails: {failure}"
    if is_held_back(status):
        return f"{text}; not renewed while the CA is a staging server"
    if status.is_expiring and not status.next_attempt_unix_s:
        return f"{text}; put a new one in the secret and run `dray up`"
    return text


def is_held_back(status: CertificateStatus) -> bool:
    """Return whether a trusted certificate would be replaced by one of a staging server."""
    return (
        is_acme_issuer(status.issuer)
        and is_acme_issuer(status.next_issuer)
        and is_staging(status.next_issuer)
        and not is_staging(status.issuer)
    )


def certificate_to_json(status: CertificateStatus) -> dict[str, object]:
    """Return an object; its keys are stable across versions."""
    return {
        "host": status.host,
        "issuer": status.issuer,
        "next_issuer": status.next_issuer,
        "ends": format_timestamp(status.ends_unix_s) or None,
        "is_expiring": status.is_expiring,
        "problem": status.problem,
        "failures": status.failures,
        "next_attempt": format_timestamp(status.next_attempt_unix_s) or None,
    }


def _describe_issuer(issuer: str) -> str:
    kind, _, name = issuer.partition(" ")
    if not name:
        return "from the cluster's own CA"
    return f"from the secret {name.split()[0]}" if kind == "secret" else f"from {name.split()[0]}"
