"""Says who may make which call: one table, which a test holds complete.

Only in clusters that issue their own certificates. Elsewhere whoever gets through to the API may do
everything, as docs/concepts/security.md says.
"""

from __future__ import annotations

import enum
import fnmatch
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from dray.access.identity import Identity, IdentityKind
from dray.docker_sockets import Access
from dray.errors import PermissionDenied
from dray.views import Role, User

__all__ = ["CALLS", "ROLES", "Caller", "Right", "check"]


class Right(enum.Enum):
    """What a call needs."""

    LOOK = "look"
    """Looks at the cluster and its projects: no secrets, nothing inside containers."""
    DEPLOY = "deploy"
    """Changes a project, or reaches into its containers."""
    OPERATE = "operate"
    """Changes nodes, or lets one in."""
    ADMINISTER = "administer"
    """Decides who may do what."""
    OWN = "own"
    """Is for everybody who belongs to the cluster, machines too."""
    JOIN = "join"
    """Is for those who hold a token."""


CALLS: Final[Mapping[str, Right]] = {
    **dict.fromkeys(
        (
            "GetStatus",
            "GetProject",
            "GetLargeProject",
            "ListProjects",
            "GetService",
            "ListServices",
            "ListRevisions",
            "ListJobs",
            "DiffRevisions",
            "ExplainService",
            "GetTask",
            "ListTasks",
            "GetNode",
            "ListNodes",
            "ListMembers",
            "PlanRebalance",
            "GetRebalancing",
            "ListEvents",
            "Watch",
            "GetUsageHistory",
            "ExplainDns",
            "ListStorage",
            "GetIngress",
            "StreamLogs",
        ),
        Right.LOOK,
    ),
    **dict.fromkeys(
        (
            "ApplyProject",
            "ApplyLargeProject",
            "RemoveProject",
            "GetConfig",  # files that travel with a project are configs, too
            "ScaleServices",
            "RestartServices",
            "RevertService",
            "RevertProject",
            "PromoteService",
            "RunService",
            "StopRun",
            "Exec",
            "ForwardPort",
            "CopyToTask",
            "CopyFromTask",
            "LoadImage",
            "FetchImage",
            "InspectImages",
            "MoveVolume",
            "RecoverVolume",
        ),
        Right.DEPLOY,
    ),
    **dict.fromkeys(
        (
            "UpdateCluster",
            "UpdateNode",
            "RemoveNode",
            "RemoveOrphans",
            "UpdateRebalancing",
            "RotateGossipKey",
            "RemoveStorage",
            "CreateToken",
            "ListTokens",
            "RemoveToken",
        ),
        Right.OPERATE,
    ),
    **dict.fromkeys(
        (
            "SetUser",
            "RemoveUser",
            "GetAuthority",
            "ReplaceAuthority",
            "RetireAuthorities",
            "GetSecretsKeys",
            "RotateSecretsKey",
            "RetireSecretsKeys",
        ),
        Right.ADMINISTER,
    ),
    "ListUsers": Right.OWN,  # only an admin gets the others, too
    "GetClusterInfo": Right.OWN,
    "RenewCertificate": Right.OWN,
    "Join": Right.JOIN,
}
"""What each call of `ClusterService` needs."""

ROLES: Final[Mapping[Role, frozenset[Right]]] = {
    Role.ADMIN: frozenset(Right) - {Right.JOIN},
    Role.OPERATOR: frozenset({Right.LOOK, Right.OPERATE, Right.OWN}),
    Role.DEPLOYER: frozenset({Right.LOOK, Right.DEPLOY, Right.OWN}),
    Role.VIEWER: frozenset({Right.LOOK, Right.OWN}),
}
"""What each role may do; a deployer only with the projects of theirs."""

# The calls of a deployer that may concern no project: an image is the same for all. A pull with a
# project uses its credentials.
_OF_NO_PROJECT: Final = frozenset({"LoadImage", "FetchImage", "InspectImages"})
# What a task may do that has mounted Docker's socket, beside looking. Nothing here lets anybody in
# or gives out a certificate: its machine could keep what outlasts the task.
_OF_TASKS: Final = frozenset(
    {
        "ApplyProject",
        "ApplyLargeProject",
        "RemoveProject",
        "GetConfig",
        "ScaleServices",
        "RevertService",
        "UpdateNode",
        "RemoveNode",
    }
)
# What a machine may do with itself, by its id: `dray leave` drains and removes it.
_OF_OWN_NODE: Final = frozenset({"GetNode", "ListTasks", "RemoveNode", "UpdateNode"})


@dataclass(frozen=True, slots=True)
class Caller:
    """Who makes a call.

    Attributes:
        identity: As the certificate says; None: this cluster issues none, and everybody may do
            everything.
        user: Of a person: what the cluster knows of them.
        task: The call comes from a task that the person has applied: what its file lets it do.
    """

    identity: Identity | None = None
    user: User | None = None
    task: Access | None = None


def check(caller: Caller, method: str, project: str, node: str = "") -> None:
    """Refuse a call that its caller may not make.

    Args:
        caller: Who makes it.
        method: Name of the call.
        project: The project that it concerns; empty: none, or it is not known which.
        node: The node that it concerns, by name or id; empty: none.

    Raises:
        PermissionDenied: The message says who may.
    """
    identity, needed = caller.identity, CALLS.get(method, Right.ADMINISTER)
    if identity is None or identity.kind is IdentityKind.SCHEDULER:
        return  # another scheduler has checked what it passes on
    if identity.kind is IdentityKind.TOKEN or needed is Right.JOIN:
        if (identity.kind is IdentityKind.TOKEN) is (needed is Right.JOIN):
            return
        is_token = identity.kind is IdentityKind.TOKEN
        text = "a token can only be used to join" if is_token else "you have joined already"
        raise PermissionDenied(text)
    if identity.kind is IdentityKind.NODE:
        if needed is Right.OWN or (method in _OF_OWN_NODE and node == identity.name):
            return
        raise PermissionDenied(
            "the certificate of a machine does not give access to the API",
            hint="log in: `dray login`, with a token of `dray user add`",
        )
    user = caller.user
    if user is None:
        raise PermissionDenied(f"the user {identity.name} was removed from the cluster")
    if caller.task is not None and needed is not Right.LOOK and method != "GetClusterInfo":
        if method not in _OF_TASKS:
            raise PermissionDenied("a task may not do this")
        if not user.name:
            raise PermissionDenied(
                "it is not known who deployed the service of this task, so it may only look",
                hint="`dray restart SERVICE` makes you its owner",
            )
        if caller.task.is_read_only:
            raise PermissionDenied("the task has mounted Docker's socket with `:ro`")
    if needed not in ROLES[user.role]:
        able = ", ".join(role.name.lower() for role, rights in ROLES.items() if needed in rights)
        raise PermissionDenied(
            f"{user.name} is {_article(user.role)} and may not do this",
            hint=f"it takes one of these roles: {able}",
        )
    if user.role is not Role.DEPLOYER or needed is not Right.DEPLOY:
        return
    if method in _OF_NO_PROJECT and not project:
        return
    if not project or not matches(project, user.projects):
        raise PermissionDenied(
            f"{user.name} may not change the project {project or 'of this task'}",
            hint=f"only these: {', '.join(user.projects) or 'none'}",
        )


def matches(project: str, patterns: Sequence[str]) -> bool:
    """Return whether a project is one of those that a deployer may change."""
    return any(fnmatch.fnmatchcase(project, pattern) for pattern in patterns)


def _article(role: Role) -> str:
    name = role.name.lower()
    return f"{'an' if name[0] in 'aeiou' else 'a'} {name}"
