"""A peer that trusts an older CA accepts certificates signed by the newest one."""

from __future__ import annotations

import ssl
from pathlib import Path

import pytest

from dray.access.authority import CertificateAuthority, generate_private_key, private_key_to_pem
from dray.access.ca_rotation import CaBundle, EtcdStartRecord, get_trusted_ca_ids
from dray.access.certificate_info import read_ca_ids
from dray.access.identity import SCHEDULER_TLS_SERVER_NAME, Identity, IdentityKind
from dray.clock import SystemClock
from dray.errors import InvalidRequest

NOW_S = SystemClock().unix_s()
NEWEST, NEW, OLD = (CertificateAuthority.new(NOW_S) for _ in range(3))
IDS = tuple(read_ca_ids(each.pem)[0] for each in (NEWEST, NEW, OLD))


def shakes_hands(server: bytes, trusted: bytes, folder: Path) -> bool:
    """Return whether a client that trusts some authorities accepts a server's certificates."""
    key = generate_private_key()
    own = NEWEST.issue_certificate(
        key.public_key(), Identity(IdentityKind.SCHEDULER, "n1"), NOW_S, valid_s=3_600.0
    )
    file = folder / "server.pem"
    file.write_bytes(own + server + private_key_to_pem(key))
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    serving.load_cert_chain(file)
    calling = ssl.create_default_context(cadata=trusted.decode())
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = calling.wrap_bio(back, there, server_hostname=SCHEDULER_TLS_SERVER_NAME)
    answering = serving.wrap_bio(there, back, server_side=True)
    for side in (client, answering, client):
        try:
            side.do_handshake()
        except ssl.SSLWantReadError:
            continue
        except ssl.SSLCertVerificationError:
            return False
    return True


def test_clients_trusting_an_older_ca_accept_the_newest_via_cross_signing(tmp_path: Path) -> None:
    """Also over one that was replaced in between; without that nobody would know the newest."""
    lineage = CaBundle.from_authorities((NEWEST, NEW, OLD), NOW_S)
    for trusted in (OLD, NEW, NEWEST):
        assert shakes_hands(lineage.cross_signed_certificates, trusted.pem, tmp_path)
    assert shakes_hands(b"", lineage.pem, tmp_path)
    assert not shakes_hands(b"", OLD.pem, tmp_path)
    assert not shakes_hands(
        lineage.cross_signed_certificates, CertificateAuthority.new(NOW_S).pem, tmp_path
    )


def test_a_ca_chain_round_trips_through_its_file() -> None:
    """Releases that know one authority only read the first certificate: the one that signs."""
    lineage = CaBundle.from_authorities((NEWEST, NEW, OLD), NOW_S)
    assert CaBundle.from_pem(lineage.pem, private_key_to_pem(NEWEST.key)).pem == lineage.pem
    assert (
        CertificateAuthority.from_pem(lineage.pem, private_key_to_pem(NEWEST.key)).pem == NEWEST.pem
    )
    assert get_trusted_ca_ids(lineage.pem) == IDS
    assert get_trusted_ca_ids(CaBundle(NEW).pem) == IDS[1:2]
    assert CaBundle(NEW).cross_signed_certificates == b""
    with pytest.raises(InvalidRequest, match="does not match"):
        CaBundle.from_pem(lineage.pem, private_key_to_pem(OLD.key))


def test_a_missing_or_damaged_etcd_start_record_counts_as_none(tmp_path: Path) -> None:
    """An older release has noted nothing; a damaged note counts as none."""
    file = tmp_path / "store-ca.pem"
    file.write_bytes(CaBundle.from_authorities((NEW, OLD), NOW_S).pem)
    assert EtcdStartRecord.read(file) is None
    EtcdStartRecord.write_for_this_process(file)
    file.write_bytes(NEW.pem)
    found = EtcdStartRecord.read(file)
    assert found is not None
    assert found.trusted == IDS[1:]
    file.with_suffix(".started").write_text("{")
    assert EtcdStartRecord.read(file) is None
