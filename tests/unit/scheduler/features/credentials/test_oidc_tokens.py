"""What an OIDC token must contain, and the defaults and limits of a rule."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest

from dray.errors import InvalidRequest, PermissionDenied
from dray.scheduler.features.credentials.core.oidc_rules import (
    CiJob,
    check_job,
    check_validity_period,
    complete_rule,
    read_job,
)
from dray.views import OidcProvider, OidcRule
from tests.support.fakes.oidc import GITHUB_JOB, GITLAB_JOB

GITHUB = OidcRule(OidcProvider.GITHUB, "acme/shop", ("refs/heads/main",))
GITLAB = replace(GITHUB, provider=OidcProvider.GITLAB)


def test_a_token_is_valid_for_its_period_and_a_minute_of_clock_skew():
    """Its start is optional."""
    claims = {"nbf": 1_000, "exp": 2_000.0}
    check_validity_period(claims, 940)
    check_validity_period(claims, 2_060)
    check_validity_period({"exp": 2_000}, 0)
    with pytest.raises(PermissionDenied, match="not valid yet"):
        check_validity_period(claims, 939.5)
    with pytest.raises(PermissionDenied, match="expired"):
        check_validity_period(claims, 2_060.5)


@pytest.mark.parametrize("expiry", [None, "2000", -1, 2**40, math.inf, math.nan])
def test_a_token_with_a_missing_or_invalid_exp_claim_is_refused(expiry):
    """It would be valid forever."""
    with pytest.raises(PermissionDenied, match="no valid expiry"):
        check_validity_period({"exp": expiry}, 1_000)


def test_github_and_gitlab_claims_parse_to_the_same_ci_job():
    """A claim with control characters counts as missing, so that it cannot forge a line."""
    job = CiJob("acme/shop", "refs/heads/main", "push", "7", "ann", "abc")
    github = {**GITHUB_JOB, "run_id": "7", "actor": "ann", "sha": "abc"}
    gitlab = {**GITLAB_JOB, "pipeline_id": 7, "user_login": "ann", "sha": "abc"}
    assert read_job(OidcProvider.GITHUB, github) == read_job(OidcProvider.GITLAB, gitlab) == job
    assert read_job(OidcProvider.GITHUB, {**github, "actor": "a\nb"}) == replace(job, actor="")
    assert read_job(OidcProvider.GITLAB, {**gitlab, "ref_type": "note"}) == replace(job, ref="")


@pytest.mark.parametrize(
    ("rule", "issuer", "events"),
    [
        (GITHUB, "token.actions.githubusercontent.com", "push release schedule workflow_dispatch"),
        (GITLAB, "gitlab.com", "api pipeline push schedule trigger web"),
    ],
)
def test_a_rule_defaults_to_the_providers_public_issuer_and_trusted_events(rule, issuer, events):
    """And to the provider's public service."""
    completed = complete_rule(rule)
    assert (completed.issuer, completed.events) == (f"https://{issuer}", tuple(events.split()))
    assert complete_rule(replace(rule, issuer="https://ci.test/")).issuer == "https://ci.test"


def test_required_claims_match_json_booleans_and_values_with_an_equals_sign():
    """Its value may contain an equals sign."""
    rule = complete_rule(replace(GITHUB, claims=("protected=true", "aud=a=b")))
    check_job(rule, {**GITHUB_JOB, "protected": True, "aud": "a=b"})
    with pytest.raises(PermissionDenied, match="protected"):
        check_job(rule, {**GITHUB_JOB, "protected": False, "aud": "a=b"})


def test_a_rule_with_16_events_of_255_bytes_is_accepted():
    """16 items of 255 bytes."""
    events = ("e" * 255,) * 16
    assert complete_rule(replace(GITHUB, events=events)).events == events


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"events": ("push",) * 17}, "at most 16 events"),
        ({"events": ("e" * 256,)}, "valid event"),
        ({"events": ("external_pull_request_event",)}, "cannot be limited to a branch"),
        ({"repository": "äcme/shop"}, "valid repository"),
        ({"issuer": "http://ci.test"}, "valid issuer"),
        ({"refs": ("main",)}, "valid ref"),
        ({"claims": ("aud=a\tb",)}, "valid claim"),
        ({"claims": ("aud=a=b", "aud=c=d")}, "only one value"),
    ],
)
def test_a_malformed_rule_is_refused_with_the_name_of_its_field(changes, reason):
    """Rules are stored, and shown to admins."""
    with pytest.raises(InvalidRequest, match=reason):
        complete_rule(replace(GITHUB, **changes))
