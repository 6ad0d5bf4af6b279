"""Defines what the CLI and the schedulers both know about ingress certificates."""

from __future__ import annotations

from typing import Final

RENEWAL_HOSTS_MAX: Final = 50
"""Host names in one `RenewIngressCertificates` call, which is one transaction."""


def is_acme_issuer(issuer: str) -> bool:
    """Return whether an issuer string, as in `CertificateStatus`, names an ACME CA."""
    return issuer.startswith("acme ")
