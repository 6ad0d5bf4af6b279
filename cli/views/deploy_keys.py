"""Formats deploy keys and their OIDC rules."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from dray.access.identity import format_audience
from dray.cli.views.tables import Table
from dray.cli.views.text import format_age, format_timestamp
from dray.views import DeployKey, OidcProvider, OidcRule
from dray.views.text import enum_name


@dataclass(frozen=True, slots=True)
class DeployKeysView:
    """The cluster's deploy keys; `now_s` is the wall clock."""

    keys: Sequence[DeployKey]
    now_s: float

    def table(self) -> Table:
        """Return one row per key."""
        return Table(
            ("ID", "USER", "FOR", "ADDED", "LAST USED", "DESCRIPTION"),
            tuple(
                (
                    key.key_id,
                    key.user,
                    _describe_rule(key.oidc) if key.oidc else "anyone who has it",
                    format_age(key.created_unix_s, self.now_s),
                    format_age(key.used_unix_s, self.now_s) if key.used_unix_s else "never",
                    key.description,
                )
                for key in self.keys
            ),
        )

    def to_json(self) -> object:
        """Return one object per key."""
        return [key_to_json(key) for key in self.keys]


def key_to_json(key: DeployKey) -> dict[str, object]:
    """Return a key's metadata; the names are stable across versions."""
    oidc = None
    if rule := key.oidc:
        oidc = {
            "provider": enum_name(rule.provider),
            "issuer": rule.issuer,
            "audience": format_audience(key.authority_id, key.key_id),
            "repository": rule.repository,
            "refs": list(rule.refs),
            "pull_requests": rule.allows_pull_requests,
            "events": list(rule.events),
            "claims": list(rule.claims),
        }
    return {
        "id": key.key_id,
        "user": key.user,
        "description": key.description,
        "oidc": oidc,
        "ca": key.authority_id,
        "created": format_timestamp(key.created_unix_s),
        "created_by": key.created_by,
        "last_used": format_timestamp(key.used_unix_s) if key.used_unix_s else None,
    }


def describe_next_step(key: DeployKey, addresses: Sequence[str]) -> str:
    """Return what a new key does, and where to put it."""
    fact = f"the deploy key {key.key_id} logs in as {key.user} at {', '.join(addresses)}"
    if key.oidc is None:
        return f"{fact}. It is shown only once; store it as the secret DRAY_DEPLOY_KEY:"
    need = "the permission `id-token: write`"
    if key.oidc.provider is OidcProvider.GITLAB:
        audience = format_audience(key.authority_id, key.key_id)
        need = f"the ID token DRAY_OIDC_TOKEN with `aud: {audience}`"
    return (
        f"{fact}, for {_describe_rule(key.oidc)}. Give the job {need}, and this value, which is "
        "no secret, as DRAY_DEPLOY_KEY:"
    )


def _describe_rule(rule: OidcRule) -> str:
    refs = [
        ref.replace("refs/heads/", "branch ").replace("refs/tags/", "tag ") for ref in rule.refs
    ]
    conditions = (*refs, *["pull requests"] * rule.allows_pull_requests, *rule.claims)
    return f"{enum_name(rule.provider)} {rule.repository} ({', '.join(conditions)})"
