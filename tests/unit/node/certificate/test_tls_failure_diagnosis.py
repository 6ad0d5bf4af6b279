"""Why TLS keeps a node out: its certificate, or its clock."""

import pytest

from dray.access.certificate_info import Validity
from dray.addresses import HostPort
from dray.node.certificate.core.tls_diagnosis import HandshakeResult, diagnose_tls_failure

DAY_S = 86_400.0
NOW_S = 1_700_000_000.0
ADDRESS = HostPort("192.0.2.1", 7400)


def life(made_days, ends_days):
    """Return a life in days from now."""
    made_s = NOW_S + made_days * DAY_S
    return Validity(made_s - DAY_S, made_s, NOW_S + ends_days * DAY_S)


GOOD, ENDED, SERVER = life(-10, 80), life(-100, -10), life(-0.5, 89.5)


def refusal(own, *, clock_days=0.0, server=SERVER, is_accepted=False, is_issued=True):
    """Return why a node is refused whose clock is off by some days."""
    shown = HandshakeResult(ADDRESS, server, is_client_cert_accepted=is_accepted)
    return diagnose_tls_failure(own, shown, NOW_S + clock_days * DAY_S, is_issued=is_issued)


def test_a_valid_certificate_and_tolerable_clock_skew_give_no_diagnosis():
    """Also while the clock is off by less than certificates bear."""
    assert refusal(GOOD, is_accepted=True) is None
    assert refusal(GOOD, is_accepted=True, clock_days=-1) is None
    assert refusal(GOOD, is_accepted=True, clock_days=30) is None


def test_an_expired_certificate_is_diagnosed_with_its_fix():
    """The command that mends it names the scheduler that answered."""
    found = refusal(ENDED)
    assert found.problem.startswith("this node's certificate expired on 2023-11-04")
    assert "dray join 192.0.2.1:7400 --token" in found.remedy
    assert not found.is_clock_problem


@pytest.mark.parametrize(
    ("own", "clock_days", "is_accepted", "said"),
    [
        (GOOD, -3, True, "2 days slow"),
        (GOOD, 100, True, "100 days fast"),
        (ENDED, -30, False, "30 days slow"),
        (GOOD, 85, False, "84 days fast"),
    ],
    ids=["slow", "fast", "slow with an ended certificate", "its certificate looks ended"],
)
def test_clock_skew_is_diagnosed_in_preference_to_certificate_expiry(
    own, clock_days, is_accepted, said
):
    """It comes first: with a wrong clock joining again would fail, too."""
    found = refusal(own, clock_days=clock_days, is_accepted=is_accepted)
    assert found.is_clock_problem
    assert said in found.problem
    assert "timedatectl" in found.remedy


def test_a_ca_mismatch_suggests_joining_again():
    """On either side."""
    for found in (refusal(GOOD), refusal(GOOD, server=None)):
        assert "dray join" in found.remedy
        assert not found.is_clock_problem


def test_without_a_scheduler_only_certificate_dates_are_checked():
    """It was not made in the future; and its end is its end."""
    assert diagnose_tls_failure(GOOD, None, NOW_S, is_issued=True) is None
    early = diagnose_tls_failure(GOOD, None, NOW_S - 20 * DAY_S, is_issued=True)
    late = diagnose_tls_failure(ENDED, None, NOW_S, is_issued=True)
    assert early is not None
    assert early.is_clock_problem
    assert late is not None
    assert "dray join ADDRESS" in late.remedy


def test_user_supplied_certificates_get_no_join_hint():
    """There `dray join` gives none, and a scheduler's certificate may be old."""
    server = life(-300, 65)
    assert "tls_cert" in refusal(ENDED, server=server, is_issued=False).remedy
    assert refusal(GOOD, server=server, is_issued=False, clock_days=-400).is_clock_problem
    found = refusal(GOOD, server=life(-300, -1), is_issued=False, is_accepted=True)
    assert "certificate of the scheduler" in found.problem
