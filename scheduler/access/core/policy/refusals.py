"""Builds the error that lists what a tenant lacks, with the command that allows it."""

from __future__ import annotations

import shlex
from collections.abc import Iterable
from typing import Final

from dray.access.allowances import is_allowed
from dray.errors import PermissionDenied
from dray.scheduler.access.core.policy.fields import Need
from dray.views import User

__all__ = ["list_unmet_needs", "refuse_unmet_needs"]

# An error travels in gRPC metadata; see `dray.convert.errors`.
_LIST_BYTES_MAX: Final = 1_700
_FLAGS_BYTES_MAX: Final = 850
_TEXT_LENGTH_MAX: Final = 300
_PATHS_PER_ITEM_MAX: Final = 8


def list_unmet_needs(tenant: User, needs: Iterable[Need]) -> list[Need]:
    """Return the distinct needs that a tenant's allowances do not cover."""
    return [
        need
        for need in dict.fromkeys(needs)
        if not (need.is_allowable and is_allowed(need.text, tenant.allowed))
    ]


def refuse_unmet_needs(tenant: User, needs: Iterable[Need], action: str) -> None:
    """Refuse an action, such as "deploy this", unless the tenant is allowed all that it needs.

    Raises:
        PermissionDenied: With one line for each item.
    """
    unmet = list_unmet_needs(tenant, needs)
    if not unmet:
        return
    paths_by_item: dict[tuple[str, bool], list[str]] = {}
    for need in unmet:
        paths_by_item.setdefault((need.text, need.is_allowable), []).append(need.path)
    lines = flags = ""
    for count, ((text, is_allowable), paths) in enumerate(paths_by_item.items()):
        excess = len(paths) - _PATHS_PER_ITEM_MAX
        keys = ", ".join(paths[:_PATHS_PER_ITEM_MAX]) + (f" and {excess} more" * (excess > 0))
        line = f"\n  {_escape(keys)}: {_escape(text)}{'' if is_allowable else ' (never allowed)'}"
        # A value of `*` in a file must not lead an admin to allow every value.
        is_suggested = is_allowable and text == _escape(text) and not text.endswith("=*")
        flag = f" --allow {shlex.quote(text)}" if is_suggested else ""
        if len(lines + line) > _LIST_BYTES_MAX or len(flags + flag) > _FLAGS_BYTES_MAX:
            lines += f"\n  and {len(paths_by_item) - count} more"
            break
        lines, flags = lines + line, flags + flag
    raise PermissionDenied(
        f"the tenant {tenant.name} may not {action}:{lines}",
        hint=f"an admin can allow it: `dray user set {tenant.name}{flags}`"
        if flags
        else "remove these keys",
        context={"field": _escape(unmet[0].path)},
    )


def _escape(text: str) -> str:
    """Return bounded, printable ASCII, whose size in metadata is predictable."""
    return ascii(text[:_TEXT_LENGTH_MAX])[1:-1][:_TEXT_LENGTH_MAX]
