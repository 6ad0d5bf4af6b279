"""An OIDC rule admits the jobs that it names, and none that only resemble them."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.errors import InvalidRequest, PermissionDenied
from dray.scheduler.features.credentials.core.oidc_rules import check_job, complete_rule
from dray.views import OidcProvider, OidcRule
from tests.support.fakes.oidc import GITHUB_JOB, GITLAB_JOB

GITHUB = OidcRule(OidcProvider.GITHUB, "acme/shop", ("refs/heads/main", "refs/tags/v*"))
GITLAB = replace(GITHUB, provider=OidcProvider.GITLAB)
REVIEWS = replace(GITHUB, refs=(), allows_pull_requests=True)
LIVE = replace(GITHUB, claims=("environment=live", "repository_id=74"))
PULL_REQUEST = {"event_name": "pull_request", "ref": "refs/pull/1/merge"}
MERGE_REQUEST = {"pipeline_source": "merge_request_event"}


@pytest.mark.parametrize(
    ("rule", "changes", "reason"),
    [
        (GITHUB, {"repository": "Acme/Shop"}, ""),
        (GITHUB, {"repository": "acme/shop2"}, "repository"),
        (GITHUB, {"repository": ["acme/shop"]}, "repository"),
        (GITHUB, {"ref": "refs/tags/v1.2"}, ""),
        (GITHUB, {"ref": "refs/tags/main"}, "branch or tag"),
        (GITHUB, {"ref": "refs/heads/v1"}, "branch or tag"),
        (GITHUB, {"ref": "refs/heads/main2"}, "branch or tag"),
        (GITHUB, {"ref": "refs/heads/Main"}, "branch or tag"),
        (GITHUB, PULL_REQUEST, "pull or merge"),
        (GITHUB, {"event_name": "pull_request_target"}, "started by"),
        (GITHUB, {"event_name": "workflow_run"}, "started by"),
        (GITHUB, {"event_name": None}, "started by"),
        (replace(GITHUB, events=("workflow_run",)), {"event_name": "workflow_run"}, ""),
        (REVIEWS, PULL_REQUEST, ""),
        (REVIEWS, {"event_name": "pull_request_target"}, "branch or tag"),
        (LIVE, {"environment": "live"}, ""),
        (LIVE, {}, "environment 'live', and the job has none"),
        (LIVE, {"environment": "live", "ref": "refs/heads/dev"}, "branch or tag"),
        (LIVE, {"environment": "live", "repository_id": "75"}, "repository_id"),
        (GITLAB, {}, ""),
        (GITLAB, {"ref_type": "tag", "ref": "v1"}, ""),
        (GITLAB, {"ref_type": "tag"}, "branch or tag"),
        (GITLAB, {"ref_type": None, "ref": "refs/heads/main"}, "branch or tag"),
        (GITLAB, MERGE_REQUEST, "pull or merge"),
        (GITLAB, {"pipeline_source": "parent_pipeline"}, "started by"),
        (replace(GITLAB, allows_pull_requests=True), MERGE_REQUEST, ""),
        (replace(GITLAB, claims=("runner_id=1",)), {"runner_id": 1}, ""),
    ],
)
def test_only_jobs_that_match_the_rule_are_admitted(rule, changes, reason):
    """An empty reason means that the job is admitted."""
    job = GITHUB_JOB if rule.provider is OidcProvider.GITHUB else GITLAB_JOB
    refusal = ""
    try:
        check_job(complete_rule(rule), job | changes)
    except PermissionDenied as error:
        refusal = error.message
    assert reason in refusal if reason else not refusal


@pytest.mark.parametrize(
    "changes",
    [
        {"issuer": "http://git.test"},
        {"issuer": "https://user@git.test"},
        {"issuer": "https://git.test/?a"},
        {"repository": "acme/*"},
        {"repository": "shop"},
        {"refs": ()},
        {"refs": ("refs/heads/",)},
        {"refs": ("refs/heads/refs/heads/main",)},
        {"refs": ("refs/heads/\x1b",)},
        {"refs": ("refs/heads/a",) * 17},
        {"events": ("merge_request_event",)},
        {"claims": ("environment=",)},
        {"claims": ("environment=a", "environment=b")},
    ],
)
def test_a_malformed_rule_is_refused(changes):
    """The admin learns of it, rather than the first job."""
    with pytest.raises(InvalidRequest):
        complete_rule(replace(GITHUB, **changes))
