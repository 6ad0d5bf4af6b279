"""Formats join tokens, users, saved contexts and the current identity (`dray whoami`)."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from dray.cli.views.tables import Table
from dray.cli.views.text import format_age, format_timestamp
from dray.units import format_bytes, format_cpus
from dray.views import JoinToken, Quota, Role, User
from dray.views.text import enum_name, pluralize

if TYPE_CHECKING:
    from dray.contexts.saved_context import SavedContext


def describe_permissions(user: User) -> str:
    """Return what a user may do, as the end of "you may …"."""
    limits = _format_quota_limits(user.quota)
    within = f" with at most {', '.join(limits)} in all" if limits else ""
    match user.role:
        case Role.ADMIN:
            return f"do everything{within}"
        case Role.OPERATOR:
            return "manage nodes, and look at everything but secrets"
        case Role.DEPLOYER if user.node_id:
            return f"see and change only {', '.join(user.projects)}, as a user of Docker's socket"
        case Role.DEPLOYER:
            projects = ", ".join(user.projects) or "(none)"
            return f"change the projects {projects}{within} and look at the others"
        case Role.TENANT:
            projects = ", ".join(user.projects) or "(none)"
            allowed = f", and use {', '.join(user.allowed)}" if user.allowed else ""
            bounds = "".join(f"; {text}" for text in _format_container_limits(user))
            return f"see and change only the projects {projects}{within}{allowed}{bounds}"
        case Role.VIEWER:
            return "look at the cluster and its projects"


def _format_quota_limits(quota: Quota | None) -> list[str]:
    """Return what a quota allows, exactly as it was given."""
    if quota is None:
        return []
    texts = (
        (quota.cpu_millis, lambda amount: f"{format_cpus(amount)} CPU{'s' * (amount != 1000)}"),
        (quota.memory_bytes, format_bytes),
        (quota.replicas, lambda amount: pluralize(amount, "replica")),
    )
    return [text(amount) for amount, text in texts if amount is not None]


def _format_container_limits(user: User) -> list[str]:
    """Return a tenant's default and maximum limits, in the form of their flags."""
    texts = []
    for kind, limits in (("default", user.default_limits), ("maximum", user.max_limits)):
        if limits is not None:
            amounts = (
                limits.cpu_millis and f"cpus={format_cpus(limits.cpu_millis)}",
                limits.memory_bytes and f"memory={format_bytes(limits.memory_bytes)}",
                limits.pids and f"pids={limits.pids}",
            )
            texts.append(f"{kind} limits {' '.join(text for text in amounts if text)}")
    return texts


def _limits_to_json(user: User) -> dict[str, object]:
    both = {"default_limits": user.default_limits, "max_limits": user.max_limits}
    return {key: limits and dataclasses.asdict(limits) for key, limits in both.items()}


def token_to_json(token: JoinToken) -> dict[str, object]:
    """Return a token's metadata."""
    return {
        "id": token.token_id,
        "kind": enum_name(token.kind),
        "user": token.user,
        "uses_left": token.uses_left,
        "created": format_timestamp(token.created_unix_s),
        "expires": format_timestamp(token.expires_unix_s),
        "created_by": token.created_by,
    }


def _quota_to_json(quota: Quota | None) -> dict[str, int | None] | None:
    """Return a quota as JSON values; None: there is none."""
    return None if quota is None else dataclasses.asdict(quota)


@dataclass(frozen=True, slots=True)
class TokensView:
    """The tokens that are still valid; `now_s` is the wall clock."""

    tokens: Sequence[JoinToken]
    now_s: float

    def table(self) -> Table:
        """Return one row per token."""
        return Table(
            ("TOKEN", "FOR", "USES LEFT", "EXPIRES IN", "CREATED BY"),
            tuple(
                (
                    token.token_id,
                    _describe_token_holder(token),
                    "any" if token.uses_left is None else str(token.uses_left),
                    format_age(self.now_s, token.expires_unix_s),
                    token.created_by,
                )
                for token in self.tokens
            ),
        )

    def to_json(self) -> object:
        """Return one object per token; its keys are stable across versions."""
        return [token_to_json(token) for token in self.tokens]


def _describe_token_holder(token: JoinToken) -> str:
    return f"{enum_name(token.kind)} {token.user or token.node_id or ''}".rstrip()


@dataclass(frozen=True, slots=True)
class UsersView:
    """The cluster's users; `now_s` is the wall clock."""

    users: Sequence[User]
    now_s: float

    def table(self) -> Table:
        """Return one row per user."""
        has_allowances = any(user.allowed for user in self.users)
        return Table(
            ("USER", "ROLE", "PROJECTS", "QUOTA", "ADDED", *["ALLOWED"] * has_allowances),
            tuple(
                (
                    user.name,
                    enum_name(user.role),
                    ", ".join(user.projects),
                    ", ".join((*_format_quota_limits(user.quota), *_format_container_limits(user))),
                    format_age(user.created_unix_s, self.now_s),
                    *[", ".join(user.allowed)] * has_allowances,
                )
                for user in self.users
            ),
        )

    def to_json(self) -> object:
        """Return one object per user; its keys are stable across versions."""
        return [
            {
                "name": user.name,
                "role": enum_name(user.role),
                "projects": list(user.projects),
                "quota": _quota_to_json(user.quota),
                "allowed": list(user.allowed),
                **_limits_to_json(user),
                "created": format_timestamp(user.created_unix_s),
            }
            for user in self.users
        ]


@dataclass(frozen=True, slots=True)
class WhoamiView:
    """The current user's identity in a cluster.

    Attributes:
        user: The cluster's record of the user.
        context: The current context; empty if none.
        cert_expires_unix_s: When the certificate expires.
    """

    user: User
    cluster_id: str
    context: str
    cert_expires_unix_s: float

    def table(self) -> Table:
        """Return one row."""
        user = self.user
        row = (user.name, enum_name(user.role), describe_permissions(user), self.context)
        return Table(("USER", "ROLE", "MAY", "CONTEXT"), (row,))

    def to_json(self) -> object:
        """Return an object; its keys are stable across versions."""
        return {
            "user": self.user.name,
            "role": enum_name(self.user.role),
            "projects": list(self.user.projects),
            "quota": _quota_to_json(self.user.quota),
            "allowed": list(self.user.allowed),
            **_limits_to_json(self.user),
            "cluster": self.cluster_id,
            "context": self.context,
            "certificate_ends": format_timestamp(self.cert_expires_unix_s),
        }


@dataclass(frozen=True, slots=True)
class ContextsView:
    """Contexts of this host, with the name of the one in use."""

    contexts: Sequence[SavedContext]
    current_name: str
    now_s: float

    def table(self) -> Table:
        """Return one row per context, with a star at the one in use."""
        return Table(
            ("CONTEXT", "IN USE", "USER", "ROLE", "SCHEDULERS", "ACCESS"),
            tuple(
                (
                    context.name,
                    "*" if context.name == self.current_name else "",
                    context.user,
                    context.role,
                    ", ".join(map(str, context.hosts)),
                    self._format_validity(context),
                )
                for context in self.contexts
            ),
        )

    def _format_validity(self, saved: SavedContext) -> str:
        if saved.cert_expires_unix_s <= self.now_s:
            return "has expired"
        return f"for {format_age(self.now_s, saved.cert_expires_unix_s)}"

    def to_json(self) -> object:
        """Return one object per context; its keys are stable across versions."""
        return [
            {
                "name": context.name,
                "in_use": context.name == self.current_name,
                "hosts": [str(host) for host in context.hosts],
                "cluster": context.cluster_id,
                "user": context.user,
                "role": context.role,
                "projects": list(context.projects),
                "certificate_ends": format_timestamp(context.cert_expires_unix_s),
            }
            for context in self.contexts
        ]
