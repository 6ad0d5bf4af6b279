"""A scheduler always shows a certificate of its own that holds for long enough."""

from __future__ import annotations

import secrets

import pytest

from dray.access.authority import CERTIFICATE_VALIDITY_S, CertificateAuthority
from dray.access.certificate_info import SERVER_RENEWAL_INTERVAL_S, read_validity
from dray.names import SchedulerId
from dray.scheduler.access.certificates import CertificateIssuer, encrypt_ca
from dray.scheduler.store.core.records import AuthorityRecord
from dray.scheduler.store.core.sealing import KEY_BYTES, Sealer
from tests.support.builders import an_id

BEGAN_S = 1_700_000_000.0


@pytest.mark.parametrize(
    ("life_s", "renewed_s"),
    [(CERTIFICATE_VALIDITY_S, SERVER_RENEWAL_INTERVAL_S), (60.0, 20.0)],
    ids=["usual", "short-lived"],
)
def test_a_scheduler_renews_its_own_certificate(life_s: float, renewed_s: float) -> None:
    """Once a day, or as soon as a third of a shorter life is over; both sides show the new one."""
    now_s = BEGAN_S
    sealer = Sealer(b"s" * KEY_BYTES, secrets.token_bytes)
    record = AuthorityRecord((encrypt_ca(CertificateAuthority.new(now_s), sealer, now_s),), ())
    made = CertificateIssuer(SchedulerId(an_id(1)), sealer, lambda: now_s, record, life_s)
    first = made.server_tls().cert
    assert read_validity(first).lifetime_s == life_s
    for later_s, is_new in ((renewed_s - 1.0, False), (renewed_s, True)):
        now_s = BEGAN_S + later_s
        made.apply_changes(record, {})
        assert (made.server_tls().cert != first) is is_new
        assert made.client_tls().cert == made.server_tls().cert


@pytest.mark.parametrize("error_days", [70, 4_000, -70, -4_000])
def test_the_certificate_is_replaced_once_the_clock_is_corrected(error_days: int) -> None:
    """The one that it made while the clock was wrong is replaced at once."""
    now_s = BEGAN_S
    sealer = Sealer(b"s" * KEY_BYTES, secrets.token_bytes)
    record = AuthorityRecord((encrypt_ca(CertificateAuthority.new(now_s), sealer, now_s),), ())
    made = CertificateIssuer(SchedulerId(an_id(1)), sealer, lambda: now_s, record)
    for time_s in (BEGAN_S + error_days * 86_400.0, BEGAN_S + 40.0):
        now_s = time_s
        made.apply_changes(record, {})
    assert read_validity(made.server_tls().cert).is_valid_at(now_s)
