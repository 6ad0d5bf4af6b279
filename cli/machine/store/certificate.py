"""Issues the certificate of this machine's etcd, and issues it again before it ends.

Its scheduler shows the same one to etcd. Whoever has it has the authority's key beside it, so a
short life would protect nothing; a long one outlasts every process that has read it.
"""

from __future__ import annotations

import dataclasses
import json
import subprocess
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import serialization

from dray.access.authority import AUTHORITY_S, PrivateKey, key_pem, life_of, new_key
from dray.access.identity import Identity, IdentityKind
from dray.access.lineage import Lineage, endorsements_of
from dray.atomic_files import write_file
from dray.cli.machine.layout import Layout
from dray.cli.machine.store.settings import LOOPBACK
from dray.errors import FailedPrecondition, InvalidRequest

__all__ = [
    "issue_store_certificate",
    "read_store_authority",
    "renew_store_certificate",
    "write_store_authority",
]

CERTIFICATE_S: Final = 5 * 365 * 86_400.0  # half of the authority's life
RENEWED_AT: Final = 1 / 3  # of its life that is left
OWN_ADDRESSES_MAX: Final = 64
IP_LIMIT_S: Final = 10.0


def write_store_authority(layout: Layout, lineage: Lineage) -> None:
    """Write the authority of etcd's certificates, with its key, and older ones.

    Raises:
        DrayError: The disk is full or broken.
    """
    layout.manager.mkdir(mode=0o700, parents=True, exist_ok=True)
    # The key last: who goes on after a power cut finds both, or makes both again.
    write_file(layout.store_identity.ca, lineage.pem)
    write_file(layout.store_authority_key, key_pem(lineage.authority.key))


def read_store_authority(layout: Layout) -> Lineage:
    """Return the authority of etcd's certificates, with older ones that are trusted still.

    Raises:
        FailedPrecondition: This machine has none, or a damaged one.
    """
    try:
        certificate = layout.store_identity.ca.read_bytes()
        return Lineage.from_pem(certificate, layout.store_authority_key.read_bytes())
    except OSError as error:
        raise FailedPrecondition(
            f"cannot read {error.filename}: {error.strerror}",
            hint="only managers have it, and only root can read it",
        ) from error
    except InvalidRequest as error:
        raise FailedPrecondition(
            f"{layout.store_authority_key} and {layout.store_identity.ca} do not belong together"
        ) from error


def issue_store_certificate(
    layout: Layout, lineage: Lineage, address: str, now_unix_s: float, endorsements: bytes = b""
) -> None:
    """Write the certificate of this machine's etcd, with its key and its authority.

    etcd reads it at each connection. A key that is there stays, so that it always finds a pair. So
    do endorsements by authorities that were forgotten: other servers may still trust those alone.

    Args:
        layout: The machine's paths.
        lineage: Signs it.
        address: IP address at which the other machines find this one.
        now_unix_s: Wall clock.
        endorsements: Those that another manager shows, PEM.

    Raises:
        DrayError: The disk is full or broken.
    """
    files = layout.store_identity
    key = _key(layout)
    if key is None:
        key = new_key()
        layout.manager.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_file(files.key, key_pem(key))
    hosts = dict.fromkeys((address, LOOPBACK, "::1", "localhost", *_own_addresses()))
    # It begins no later than the one before: etcd must work after a wrong clock is corrected.
    old = _shown(layout)
    made_unix_s = min(now_unix_s, life_of(old).made_unix_s) if old else now_unix_s
    certificate = lineage.authority.certify(
        key.public_key(),
        Identity(IdentityKind.SCHEDULER, address),
        made_unix_s,
        valid_s=now_unix_s + CERTIFICATE_S - made_unix_s,
        hosts=tuple(hosts),
    )
    write_file(files.ca, lineage.pem)
    known = certificate + lineage.endorsements + endorsements + old
    write_file(files.cert, certificate + endorsements_of(lineage.authority, known))


def renew_store_certificate(layout: Layout, now_unix_s: float) -> bool:
    """Issue the certificate again if a third of its life is left; return whether it was time.

    The authority's own certificate likewise: its key stays, and with it everybody's trust.

    Raises:
        FailedPrecondition: This machine has no certificate or no authority for etcd.
        DrayError: The disk is full or broken.
    """
    lineage = read_store_authority(layout)
    try:
        old = layout.store_identity.cert.read_bytes()
        parsed = x509.load_pem_x509_certificate(old)
        names = parsed.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        address = str(names.get_values_for_type(x509.IPAddress)[0])
    except (OSError, ValueError, x509.ExtensionNotFound, IndexError) as error:
        raise FailedPrecondition(
            f"{layout.store_identity.cert} is not a certificate of this machine's etcd"
        ) from error
    is_authority_due = _is_due(lineage.authority.pem, AUTHORITY_S, now_unix_s)
    if is_authority_due:
        lineage = dataclasses.replace(lineage, authority=lineage.authority.extended(now_unix_s))
    if not is_authority_due and not _is_due(old, CERTIFICATE_S, now_unix_s):
        return False
    issue_store_certificate(layout, lineage, address, now_unix_s)
    return True


def _is_due(certificate: bytes, validity_s: float, now_unix_s: float) -> bool:
    return life_of(certificate).ends_unix_s - now_unix_s < validity_s * RENEWED_AT


def _shown(layout: Layout) -> bytes:
    """Return what the machine's etcd shows, PEM; empty: nothing that can be read."""
    try:
        shown = layout.store_identity.cert.read_bytes()
        x509.load_pem_x509_certificates(shown)
    except (OSError, ValueError):
        return b""
    return shown


def _key(layout: Layout) -> PrivateKey | None:
    """Return the key that the machine's etcd has; None: it has none that can be read."""
    try:
        key = serialization.load_pem_private_key(layout.store_identity.key.read_bytes(), None)
    except (OSError, ValueError, TypeError):
        return None
    return key if isinstance(key, PrivateKey) else None


def _own_addresses() -> list[str]:
    """Return all addresses of this machine.

    etcd's servers refuse another one that calls from an address that its certificate lacks, and
    which one it calls from is for the routes to say.
    """
    command = ("ip", "-j", "address", "show", "scope", "global")
    try:
        shown = subprocess.run(command, capture_output=True, timeout=IP_LIMIT_S, check=True).stdout
        links = json.loads(shown)
    except (OSError, subprocess.SubprocessError, ValueError):
        return []
    found = [
        each["local"] for link in links for each in link.get("addr_info", ()) if "local" in each
    ]
    return found[:OWN_ADDRESSES_MAX]
