"""Role-based access control (RBAC): decides whether a caller has the right that an RPC declares.

RBAC applies only to clusters with their own CA. Elsewhere any caller that can reach the API has
full access; see docs/concepts/security.md.
"""

from __future__ import annotations

import enum
import fnmatch
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from dray.access.identity import LOGIN_HINT, Identity, IdentityKind
from dray.cluster.docker_sockets import Access
from dray.cluster.ingress import PROXY
from dray.errors import PermissionDenied
from dray.names import GUEST_PROJECT
from dray.templates.swarm import STANDALONE_SERVICES_PROJECT
from dray.views import Role, User


class Right(enum.Enum):
    """The permission that an RPC requires."""

    READ = "look"
    """Read the cluster and its projects, but neither secrets nor the inside of containers."""
    INSPECT = "inspect"
    """Read what concerns all projects at once: gossip, rebalancing and alerts."""
    DEPLOY = "deploy"
    """Change a project, or access its containers."""
    OPERATE = "operate"
    """Change or add nodes."""
    ADMINISTER = "administer"
    """Manage users, CAs and encryption keys."""
    MEMBER = "own"
    """Granted to every member of the cluster, including nodes."""
    SESSIONS = "sessions"
    """Manage one's own logins to the shared dashboard; granted to every user."""
    JOIN = "join"
    """Granted to holders of a join token or a deploy key, and to the dashboard, before a login."""


class Rule(enum.Flag):
    """The exceptions to an RPC's right."""

    NONE = 0
    NO_PROJECT = enum.auto()
    """A deployer may call it without naming a project; images, for example, are shared."""
    TASK_READ = enum.auto()
    """It counts as a read for a task that has mounted Docker's socket."""
    TASK_WRITE = enum.auto()
    """Such a task may call it. It must issue no token or certificate, which a node could keep."""
    GRANTS_ACCESS = enum.auto()
    """Like `ADMINISTER`, it is refused to deploy keys and dashboard sessions: it outlives them."""
    OWN_NODE = enum.auto()
    """A node may call it on itself, by id: `dray leave` drains and removes it."""
    ANY_NODE = enum.auto()
    """Every node may call it."""
    NODE_LOGIN = enum.auto()
    """A node's login may call it, and its handler limits the call to the login's projects."""


_EVERY_USER: Final = frozenset({Right.READ, Right.MEMBER, Right.SESSIONS})
RIGHTS_BY_ROLE: Final[Mapping[Role, frozenset[Right]]] = {
    Role.ADMIN: frozenset(Right) - {Right.JOIN},
    Role.OPERATOR: _EVERY_USER | {Right.INSPECT, Right.OPERATE},
    Role.DEPLOYER: _EVERY_USER | {Right.INSPECT, Right.DEPLOY},
    Role.TENANT: _EVERY_USER | {Right.DEPLOY},
    Role.VIEWER: _EVERY_USER | {Right.INSPECT},
}
"""The rights of each role. Deployers and tenants may change only their own projects."""

# Never a tenant's, even if a pattern matches: the proxies have every project's traffic and keys,
# `docker service create` puts everybody's services into one project, NAME.node names a node, and
# plain containers look names up among the guests first.
_RESERVED_PROJECTS: Final = frozenset(
    {PROXY.project, STANDALONE_SERVICES_PROJECT, "node", GUEST_PROJECT}
)


@dataclass(frozen=True, slots=True)
class Caller:
    """The authenticated caller of an RPC.

    Attributes:
        identity: From the certificate; None: the cluster has no CA, and access is unrestricted.
        user: The user's record, if the caller is a user.
        task_access: Set if a task calls on behalf of the user who deployed it: the access that its
            Compose file grants.
        key_login: Set if the user logged in with a deploy key or to the dashboard: the key and the
            CI job, or the session, as fields for the audit log.
    """

    identity: Identity | None = None
    user: User | None = None
    task_access: Access | None = None
    key_login: Mapping[str, str] | None = None


def authorize(caller: Caller, needed: Right, rules: Rule, project: str, node: str = "") -> None:
    """Raise PermissionDenied unless the caller may make this call.

    Args:
        project: The project that it concerns; empty: none, or it is not known which.
        node: The node that it concerns, by name or id; empty: none.

    Raises:
        PermissionDenied: The message says who may.
    """
    identity = caller.identity
    if identity is None or identity.kind is IdentityKind.SCHEDULER:
        return  # the forwarding scheduler has already authorized the call
    if identity.kind is IdentityKind.TOKEN or needed is Right.JOIN:
        if (identity.kind is IdentityKind.TOKEN) is (needed is Right.JOIN):
            return
        is_token = identity.kind is IdentityKind.TOKEN
        text = "a token can only be used to join" if is_token else "you have already joined"
        raise PermissionDenied(text)
    if identity.kind is IdentityKind.NODE:
        is_own = Rule.OWN_NODE in rules and node == identity.name
        if needed is Right.MEMBER or is_own or Rule.ANY_NODE in rules:
            return
        raise PermissionDenied(
            "a node's certificate does not give access to the API",
            hint=LOGIN_HINT,
        )
    user = caller.user
    if user is None:
        raise PermissionDenied(
            f"the user {identity.name} was removed from the cluster", hint=LOGIN_HINT
        )
    is_read = needed in (Right.READ, Right.INSPECT) or Rule.TASK_READ in rules
    if caller.task_access is not None and not is_read:
        if Rule.TASK_WRITE not in rules:
            raise PermissionDenied("a task may not do this")
        if not user.name:
            raise PermissionDenied(
                "the user who deployed this task's service is unknown, so it has read-only access",
                hint="`dray restart SERVICE` makes you its owner",
            )
        if caller.task_access.is_read_only:
            raise PermissionDenied("the task has mounted Docker's socket with `:ro`")
    if user.node_id:
        _authorize_node_login(user, needed, rules, project)
        return
    if needed not in RIGHTS_BY_ROLE[user.role]:
        allowed_roles = ", ".join(
            role.name.lower() for role, rights in RIGHTS_BY_ROLE.items() if needed in rights
        )
        raise PermissionDenied(
            f"{user.name} is {_role_with_article(user.role)} and may not do this",
            hint=f"it requires one of these roles: {allowed_roles}",
        )
    if caller.key_login and (needed is Right.ADMINISTER or Rule.GRANTS_ACCESS in rules):
        holder = "the dashboard" if "web_session" in caller.key_login else "a deploy key"
        raise PermissionDenied(
            f"{holder} may not grant or manage access", hint="use a login from `dray login`"
        )
    if user.role.is_project_scoped:
        _authorize_project(user, needed, rules, project)


def _authorize_node_login(user: User, needed: Right, rules: Rule, project: str) -> None:
    """Admit the calls on a login's own projects, except those that would outlive it."""
    if Rule.NODE_LOGIN in rules:
        return
    if needed not in (Right.READ, Right.DEPLOY, Right.MEMBER) or Rule.GRANTS_ACCESS in rules:
        raise PermissionDenied(
            f"the login {user.name} is only for {', '.join(user.projects)}", hint=LOGIN_HINT
        )
    _authorize_project(user, needed, rules, project)


def _authorize_project(user: User, needed: Right, rules: Rule, project: str) -> None:
    """Refuse a project that is not the user's, in the same way whether or not it exists."""
    if needed is Right.DEPLOY:
        verb = "change"
        is_allowed = may_change(user, project) if project else Rule.NO_PROJECT in rules
    else:
        verb = "see"
        is_allowed = not project or may_see(user, project)  # lists are filtered instead
    if not is_allowed:
        adding = "; an admin adds an imported one with `dray import compose PROJECT --login`"
        raise PermissionDenied(
            f"{user.name} may not {verb} the project {project or 'of this task'}",
            hint=f"only these: {', '.join(user.projects) or 'none'}{adding * bool(user.node_id)}",
        )


def may_change(user: User, project: str) -> bool:
    """Return whether a user may deploy a project and access its containers."""
    if user.role is Role.TENANT and project in _RESERVED_PROJECTS:
        return False
    if user.role.is_project_scoped:
        return matches_project_patterns(project, user.projects)
    return Right.DEPLOY in RIGHTS_BY_ROLE[user.role]


def may_read_values(caller: Caller, project: str) -> bool:
    """Return whether a caller may get a project's confidential values: it may deploy them."""
    if caller.identity is None:
        return True
    if caller.user is None or (caller.task_access and caller.task_access.is_read_only):
        return False
    return may_change(caller.user, project)


def may_see(user: User, project: str) -> bool:
    """Return whether a user may learn anything about a project, including its name."""
    return not sees_only_own_projects(user) or may_change(user, project)


def sees_only_own_projects(user: User) -> bool:
    """Return whether a user is a tenant or a node's login."""
    return user.role is Role.TENANT or bool(user.node_id)


def matches_project_patterns(project: str, patterns: Sequence[str]) -> bool:
    """Return whether a project is one of those of a deployer or a tenant."""
    return any(fnmatch.fnmatchcase(project, pattern) for pattern in patterns)


def _role_with_article(role: Role) -> str:
    name = role.name.lower()
    return f"{'an' if name[0] in 'aeiou' else 'a'} {name}"


def has_lost_rights(before: User, after: User) -> bool:
    """Return whether `before` has a right, project or allowance that `after` lacks."""
    if not RIGHTS_BY_ROLE[before.role] <= RIGHTS_BY_ROLE[after.role]:
        return True
    # Every other role has a right that a tenant lacks, so `before` is a tenant too.
    if after.role is Role.TENANT and not set(before.allowed) <= set(after.allowed):
        return True  # such as a shell in a privileged container
    if not after.role.is_project_scoped or before.projects == after.projects:
        return False
    # `*` is the only wildcard, so a pattern that matches the text of another one covers it.
    return not all(matches_project_patterns(old, after.projects) for old in before.projects)
