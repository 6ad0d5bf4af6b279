"""Issues the local etcd's certificate, and renews it before it expires.

The scheduler uses the same certificate as its etcd client. The CA's key is stored beside it, so a
short validity would protect nothing; a long one outlasts every process that has loaded it.
"""

from __future__ import annotations

import dataclasses
import json
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import serialization

from dray.access.authority import (
    CA_VALIDITY_S,
    PrivateKey,
    generate_private_key,
    private_key_to_pem,
)
from dray.access.ca_rotation import CaBundle, build_cross_signed_chain
from dray.access.certificate_info import read_validity
from dray.access.identity import Identity, IdentityKind
from dray.errors import FailedPrecondition, InvalidRequest
from dray.host.layout import HostLayout
from dray.host.store.settings import LOOPBACK
from dray.utils.atomic_files import write_file
from dray.utils.programs import run_program

CERTIFICATE_VALIDITY_S: Final = 5 * 365 * 86_400.0  # half of the CA's validity
RENEW_AT_REMAINING_FRACTION: Final = 1 / 3  # of the validity remaining
CERTIFICATE_ADDRESSES_MAX: Final = 64
IP_COMMAND_TIMEOUT_S: Final = 10.0


def write_etcd_ca(layout: HostLayout, ca_bundle: CaBundle) -> None:
    """Write etcd's CA certificate and key, and the older CAs that are still trusted.

    Raises:
        DrayError: The disk is full or broken.
    """
    layout.manager_directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    # The key last: after a power cut, a retry finds both files or creates both again.
    write_file(layout.etcd_tls_files.ca, ca_bundle.pem)
    write_file(layout.etcd_ca_key_file, private_key_to_pem(ca_bundle.signing_ca.key))


def read_etcd_ca(layout: HostLayout) -> CaBundle:
    """Return etcd's CA, with the older CAs that are still trusted.

    Raises:
        FailedPrecondition: This host has none, or a damaged one.
    """
    try:
        certificate = layout.etcd_tls_files.ca.read_bytes()
        return CaBundle.from_pem(certificate, layout.etcd_ca_key_file.read_bytes())
    except OSError as error:
        raise FailedPrecondition(
            f"cannot read {error.filename}: {error.strerror}",
            hint="only managers have it, and only root can read it",
        ) from error
    except InvalidRequest as error:
        raise FailedPrecondition(
            f"{layout.etcd_ca_key_file} and {layout.etcd_tls_files.ca} do not belong together"
        ) from error


def issue_etcd_certificate(
    layout: HostLayout,
    ca_bundle: CaBundle,
    address: str,
    now_unix_s: float,
    endorsements: bytes = b"",
) -> None:
    """Write the local etcd's certificate, key and CA files.

    etcd rereads them on each connection. An existing key is kept, so that key and certificate
    always match. Cross-signatures by retired CAs are kept too: other members may still trust only
    those.

    Args:
        ca_bundle: The CA that signs it.
        endorsements: Cross-signed CA certificates from another manager, PEM.

    Raises:
        DrayError: The disk is full or broken.
    """
    files = layout.etcd_tls_files
    key = _read_private_key(layout)
    if key is None:
        key = generate_private_key()
        layout.manager_directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_file(files.key, private_key_to_pem(key))
    hosts = dict.fromkeys((address, LOOPBACK, "::1", "localhost", *_list_global_ip_addresses()))
    # Valid from no later than the previous one: etcd must work after a wrong clock is corrected.
    old = _read_certificate(layout)
    made_unix_s = min(now_unix_s, read_validity(old).issued_unix_s) if old else now_unix_s
    certificate = ca_bundle.signing_ca.issue_certificate(
        key.public_key(),
        Identity(IdentityKind.SCHEDULER, address),
        made_unix_s,
        valid_s=now_unix_s + CERTIFICATE_VALIDITY_S - made_unix_s,
        hosts=tuple(hosts),
    )
    write_file(files.ca, ca_bundle.pem)
    candidates = certificate + ca_bundle.cross_signed_certificates + endorsements + old
    write_file(files.cert, certificate + build_cross_signed_chain(ca_bundle.signing_ca, candidates))


def renew_etcd_certificate_if_due(layout: HostLayout, now_unix_s: float) -> bool:
    """Renew the certificate if less than a third of its validity is left; return if it was.

    The CA certificate is renewed likewise; its key is kept, so existing trust is unaffected.

    Raises:
        FailedPrecondition: This host has no etcd certificate or CA.
        DrayError: The disk is full or broken.
    """
    ca_bundle = read_etcd_ca(layout)
    try:
        old = layout.etcd_tls_files.cert.read_bytes()
        parsed = x509.load_pem_x509_certificate(old)
        names = parsed.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        address = str(names.get_values_for_type(x509.IPAddress)[0])
    except (OSError, ValueError, x509.ExtensionNotFound, IndexError) as error:
        raise FailedPrecondition(
            f"{layout.etcd_tls_files.cert} is not a certificate of this host's etcd"
        ) from error
    is_authority_due = _is_renewal_due(ca_bundle.signing_ca.pem, CA_VALIDITY_S, now_unix_s)
    if is_authority_due:
        ca_bundle = dataclasses.replace(
            ca_bundle, signing_ca=ca_bundle.signing_ca.with_extended_validity(now_unix_s)
        )
    if not is_authority_due and not _is_renewal_due(old, CERTIFICATE_VALIDITY_S, now_unix_s):
        return False
    issue_etcd_certificate(layout, ca_bundle, address, now_unix_s)
    return True


def _is_renewal_due(certificate: bytes, validity_s: float, now_unix_s: float) -> bool:
    return (
        read_validity(certificate).expires_unix_s - now_unix_s
        < validity_s * RENEW_AT_REMAINING_FRACTION
    )


def _read_certificate(layout: HostLayout) -> bytes:
    """Return the local etcd's certificate chain, PEM; empty if it cannot be read."""
    try:
        chain = layout.etcd_tls_files.cert.read_bytes()
        x509.load_pem_x509_certificates(chain)
    except OSError, ValueError:  # a missing or damaged file counts as none
        return b""
    return chain


def _read_private_key(layout: HostLayout) -> PrivateKey | None:
    """Return the key that the host's etcd has; None: it has none that can be read."""
    try:
        key = serialization.load_pem_private_key(layout.etcd_tls_files.key.read_bytes(), None)
    except OSError, ValueError, TypeError:  # a missing or damaged file counts as none
        return None
    return key if isinstance(key, PrivateKey) else None


def _list_global_ip_addresses() -> list[str]:
    """Return this host's global IP addresses.

    etcd rejects a peer whose source address is not in its certificate, and routing determines the
    source address.
    """
    command = ("ip", "-j", "address", "show", "scope", "global")
    try:
        links = json.loads(run_program(command, timeout_s=IP_COMMAND_TIMEOUT_S, check=True).output)
    except OSError, ValueError:  # without `ip`, no further addresses are known
        return []
    addresses = [
        info["local"] for link in links for info in link.get("addr_info", ()) if "local" in info
    ]
    return addresses[:CERTIFICATE_ADDRESSES_MAX]
