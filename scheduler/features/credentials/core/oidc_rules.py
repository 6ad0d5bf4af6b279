"""Validates OIDC rules, and matches the verified claims of a CI job against them.

Individual claims are compared rather than `sub`, whose format a repository's admin can change, and
which omits the branch for GitHub jobs that use an environment.
"""

from __future__ import annotations

import dataclasses
import fnmatch
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, assert_never

from dray.errors import InvalidRequest, PermissionDenied
from dray.views import OidcProvider, OidcRule

_DEFAULT_ISSUERS: Final = {
    OidcProvider.GITHUB: "https://token.actions.githubusercontent.com",
    OidcProvider.GITLAB: "https://gitlab.com",
}
# An allow-list, because strangers can cause events that carry a trusted branch's ref:
# pull_request_target, workflow_run, issue_comment, or the child pipeline of a merge request.
_DEFAULT_EVENTS: Final = {
    OidcProvider.GITHUB: ("push", "release", "schedule", "workflow_dispatch"),
    OidcProvider.GITLAB: ("api", "pipeline", "push", "schedule", "trigger", "web"),
}
# GitLab reports the source branch as their ref, and a fork can name its branch `main`.
_PULL_REQUEST_EVENTS: Final = frozenset(
    {"pull_request", "merge_request_event", "external_pull_request_event"}
)
_GITLAB_REF_PREFIXES: Final = {"branch": "refs/heads/", "tag": "refs/tags/"}
_CLOCK_SKEW_MAX_S: Final = 60.0
_TIMESTAMP_MAX_S: Final = 2**40
_ITEMS_MAX: Final = 16
_ITEM_BYTES_MAX: Final = 255
_ISSUER_PATTERN: Final = r"https://([A-Za-z0-9.-]+|\[[0-9a-fA-F:]+\])(:\d{1,5})?(/[\w.~-]+)*"


@dataclass(frozen=True, slots=True)
class CiJob:
    """A CI job as its token describes it; a missing claim is empty."""

    repository: str
    ref: str
    event: str
    run: str
    actor: str
    commit: str


def complete_rule(rule: OidcRule) -> OidcRule:
    """Return a rule with its defaults filled in, so that a later release cannot widen it.

    Raises:
        InvalidRequest: It is malformed, or no job could match it.
    """
    issuer = rule.issuer.removesuffix("/") or _DEFAULT_ISSUERS[rule.provider]
    for name, values, pattern, example in (
        ("issuer", (issuer,), _ISSUER_PATTERN, "https://gitlab.example.com"),
        ("repository", (rule.repository,), r"[\w.-]+(/[\w.-]+)+", "acme/shop"),
        ("ref", rule.refs, r"refs/(heads|tags)/(?!refs/)[^ ?\[]+", "--branch main, or --tag 'v*'"),
        ("event", rule.events, r"[a-z_]+", "push"),
        ("claim", rule.claims, r"[\w.-]+=.+", "repository_id=74"),
    ):
        if len(values) > _ITEMS_MAX:
            raise InvalidRequest(f"a deploy key can have at most {_ITEMS_MAX} {name}s")
        for value in values:
            is_text = value.isprintable() and len(value.encode()) <= _ITEM_BYTES_MAX
            if not is_text or not re.fullmatch(pattern, value, re.ASCII):
                raise InvalidRequest(
                    f"{value[:80]!r} is not a valid {name}", hint=f"for example: {example}"
                )
    if not rule.refs and not rule.allows_pull_requests:
        raise InvalidRequest(
            "name the jobs that may use the key", hint="--branch, --tag or --pull-requests"
        )
    if _PULL_REQUEST_EVENTS.intersection(rule.events):
        raise InvalidRequest(
            "pull and merge requests cannot be limited to a branch", hint="use --pull-requests"
        )
    if len({claim.partition("=")[0] for claim in rule.claims}) < len(rule.claims):
        raise InvalidRequest("a claim can have only one value", hint="create one key for each")
    events = rule.events or _DEFAULT_EVENTS[rule.provider]
    return dataclasses.replace(rule, issuer=issuer, events=events)


def read_job(provider: OidcProvider, claims: Mapping[str, object]) -> CiJob:
    """Return the job that a token's claims describe."""
    match provider:
        case OidcProvider.GITHUB:
            names = ("repository", "ref", "event_name", "run_id", "actor", "sha")
            return CiJob(*(_read_claim(claims, name) for name in names))
        case OidcProvider.GITLAB:
            names = ("project_path", "ref", "pipeline_source", "pipeline_id", "user_login", "sha")
            job = CiJob(*(_read_claim(claims, name) for name in names))
            prefix = _GITLAB_REF_PREFIXES.get(_read_claim(claims, "ref_type"))
            return dataclasses.replace(job, ref=prefix + job.ref if prefix else "")
        case _:
            assert_never(provider)


def check_validity_period(claims: Mapping[str, object], now_unix_s: float) -> None:
    """Raise PermissionDenied if a token has expired or is not valid yet."""
    age_s = now_unix_s - _parse_timestamp(claims.get("exp"))
    if age_s > _CLOCK_SKEW_MAX_S:
        raise PermissionDenied(
            f"the OIDC token expired {age_s:.0f} s ago",
            hint="on GitLab it lasts for the job's `timeout`; also check the managers' clocks",
        )
    if _parse_timestamp(claims.get("nbf", 0)) - now_unix_s > _CLOCK_SKEW_MAX_S:
        raise PermissionDenied("the OIDC token is not valid yet", hint="check the managers' clocks")


def check_job(rule: OidcRule, claims: Mapping[str, object]) -> None:
    """Raise PermissionDenied unless a rule allows the job that has these claims."""
    job = read_job(rule.provider, claims)
    # First, so that the jobs of other repositories learn nothing about the rule.
    if job.repository.encode().lower() != rule.repository.encode().lower():
        raise PermissionDenied(f"this deploy key is not for the repository {job.repository!r}")
    if job.event in _PULL_REQUEST_EVENTS:
        if not rule.allows_pull_requests:
            raise PermissionDenied(
                "this deploy key is not for pull or merge requests",
                hint="give them their own user, and a key with --pull-requests",
            )
    elif not any(fnmatch.fnmatchcase(job.ref, pattern) for pattern in rule.refs):
        raise PermissionDenied(
            f"this deploy key is not for the branch or tag {job.ref!r}",
            hint=f"only for: {', '.join(rule.refs) or 'pull and merge requests'}",
        )
    elif job.event not in rule.events:
        raise PermissionDenied(
            f"this deploy key is not for jobs started by {job.event!r}",
            hint=f"only by: {', '.join(rule.events)}",
        )
    for claim in rule.claims:
        name, _, required = claim.partition("=")
        if (actual := _read_claim(claims, name)) != required:
            raise PermissionDenied(
                f"this deploy key requires the {name} {required!r}, and the job has "
                f"{repr(actual) if actual else 'none'}"
            )


def _read_claim(claims: Mapping[str, object], name: str) -> str:
    value = claims.get(name)
    if isinstance(value, int):
        return str(value).lower()  # booleans as in JSON
    return value if isinstance(value, str) and value.isprintable() else ""


def _parse_timestamp(value: object) -> float:
    if not isinstance(value, int | float) or not 0 <= value < _TIMESTAMP_MAX_S:
        raise PermissionDenied("the OIDC token has no valid expiry or start time")
    return value
