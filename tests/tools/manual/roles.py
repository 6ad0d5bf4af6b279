"""The table of docs/concepts/security.md: who may make which call."""

from __future__ import annotations

from dray.scheduler.access.core.permissions import RIGHTS_BY_ROLE, Right
from dray.views import Role
from tests.support.rpcs import RIGHT_BY_RPC
from tests.tools.manual.markdown import table


def calls() -> str:
    """Return the calls by what they need, and which roles have that."""
    head = ("calls", *(role.name.lower() for role in Role))
    return table(head, (_row(right) for right in Right if right is not Right.JOIN))


def _row(right: Right) -> tuple[str, ...]:
    names = ", ".join(
        f"`{name}`" for name, needed in sorted(RIGHT_BY_RPC.items()) if needed is right
    )
    allowed = {Role.DEPLOYER: "their projects"} if right is Right.DEPLOY else {}
    if right in (Right.READ, Right.DEPLOY):
        allowed[Role.TENANT] = "their projects"
    return (
        names,
        *(allowed.get(role, "yes") if right in RIGHTS_BY_ROLE[role] else "–" for role in Role),
    )
