"""What attempts, requests, suggestions and a change of CA do to a certificate's record."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.errors import FailedPrecondition, Unavailable
from dray.scheduler.features.ingress.acme_session import RETRY_AFTER_MAX_S, parse_retry_after_s
from dray.scheduler.features.ingress.core.attempts import (
    Attempt,
    record_certificate,
    record_failure,
    review_certificate,
)
from dray.scheduler.state.core.ingress.renewal import choose_renewal_unix_s, renewal_due_unix_s
from dray.scheduler.state.core.ingress.routes import RequiredCertificate
from dray.scheduler.state.core.ingress.status import is_expiring
from dray.scheduler.store.core.records import IngressKey

DAY_S = 86_400.0
HOST = "a.example.com"
PRODUCTION = RequiredCertificate(HOST, "acme https://ca.test/dir")
OTHER = RequiredCertificate(HOST, "acme https://other.test/dir")
STAGING = RequiredCertificate(HOST, "acme https://staging.ca.test/dir")
VALID = IngressKey(HOST, b"pem", b"", 0, PRODUCTION.issuer, 0.0, 90 * DAY_S)
ERROR = FailedPrecondition("no such name")


@pytest.mark.parametrize(
    ("issued_by", "required", "due_days"),
    [
        (PRODUCTION, OTHER, 60),
        (PRODUCTION, STAGING, 90),
        (STAGING, PRODUCTION, 0),
        (STAGING, STAGING, 60),
    ],
)
def test_a_change_of_ca_replaces_only_staging_certificates_at_once(issued_by, required, due_days):
    """A staging CA replaces a trusted certificate only when that has expired."""
    key = replace(VALID, issuer=issued_by.issuer)
    assert renewal_due_unix_s(key, required) == pytest.approx(due_days * DAY_S)


def test_a_failure_at_another_ca_is_forgotten_on_returning_to_the_first():
    """The record still knows who issued its certificate, which needs no renewal."""
    failed, _ = record_failure(VALID, Attempt(STAGING, 0.0, DAY_S), ERROR)
    assert renewal_due_unix_s(failed, STAGING) == DAY_S + 60
    assert renewal_due_unix_s(failed, PRODUCTION) == pytest.approx(60 * DAY_S)
    assert review_certificate(failed, PRODUCTION, DAY_S) == (
        replace(VALID, failed_unix_s=DAY_S),
        (),
    )


def test_a_renewal_request_stays_due_if_an_attempt_begun_before_it_fails():
    """That attempt may have failed for what the user has just repaired."""
    requested = replace(VALID, requested_unix_s=5.0)
    failed, _ = record_failure(requested, Attempt(PRODUCTION, 0.0, 6.0), ERROR)
    assert renewal_due_unix_s(failed, PRODUCTION) == 0.0
    failed, _ = record_failure(failed, Attempt(PRODUCTION, 5.0, 7.0), ERROR)
    assert renewal_due_unix_s(failed, PRODUCTION) == 7.0 + 4 * 60


@pytest.mark.parametrize(
    "change",
    [
        lambda key: record_failure(key, Attempt(PRODUCTION, 0.0, DAY_S), ERROR),
        lambda key: record_certificate(key, Attempt(PRODUCTION, 0.0, DAY_S), VALID),
        lambda key: record_certificate(key, Attempt(PRODUCTION, 0.0, 99 * DAY_S), VALID),
        lambda key: review_certificate(key, STAGING, 80 * DAY_S),
    ],
    ids=["failure", "certificate", "expired certificate", "expiring"],
)
def test_recording_the_same_attempt_twice_changes_nothing_and_emits_one_event(change):
    """The response to a write may be lost."""
    record, events = change(replace(VALID, public=b"older"))
    assert len(events) == 1
    assert change(record) == (record, ())


def test_a_failure_that_is_retried_every_few_seconds_is_one_event():
    """It would displace all other events."""
    error = Unavailable("no node runs an ingress proxy")
    record, first = record_failure(VALID, Attempt(PRODUCTION, 0.0, 1.0), error)
    record, second = record_failure(record, Attempt(PRODUCTION, 0.0, 6.0), error)
    assert (len(first), second, record.failures) == (1, (), 0)


@pytest.mark.parametrize(("validity_days", "warning_days"), [(365, 14), (90, 14), (6, 1)])
def test_the_expiry_warning_begins_only_after_the_chosen_renewal_time(validity_days, warning_days):
    """Even if the CA suggests a time after its expiry."""
    key = replace(VALID, ends_unix_s=validity_days * DAY_S)
    assert is_expiring(key, key.ends_unix_s - warning_days * DAY_S + 1)
    assert not is_expiring(key, key.ends_unix_s - warning_days * DAY_S - 1)
    assert not is_expiring(key, choose_renewal_unix_s(key, 400 * DAY_S, 401 * DAY_S))
    assert DAY_S <= choose_renewal_unix_s(key, DAY_S, 2 * DAY_S) <= 2 * DAY_S


@pytest.mark.parametrize(
    ("text", "delay_s"),
    [
        ("120", 120),
        ("Sun, 06 Nov 1994 08:51:37 GMT", 120),
        ("Sun, 06 Nov 1994 08:00:00 GMT", 0),
        ("9" * 400, RETRY_AFTER_MAX_S),
        *((text, 0) for text in ("", "-5", "nan", "soon", "²")),
    ],
    ids=lambda value: str(value)[:30],
)
def test_retry_after_is_seconds_or_a_date_by_the_servers_clock(text, delay_s):
    """It is bounded, and ignored if invalid."""
    headers = {"Retry-After": text, "Date": "Sun, 06 Nov 1994 08:49:37 GMT"}
    assert parse_retry_after_s(headers, 1e9) == delay_s
