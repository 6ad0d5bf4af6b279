"""Parses the arguments of `dray node taint`, which follow those of `kubectl taint`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from dray.cli.exit_status import UsageError
from dray.model import Taint, TaintEffect

__all__ = ["edit_taints"]

_EFFECTS_BY_NAME: Final = {
    "noschedule": TaintEffect.NO_SCHEDULE,
    "noexecute": TaintEffect.NO_EXECUTE,
}
_SYNTAX_HINT: Final = "write KEY[=VALUE]:NoSchedule or KEY[=VALUE]:NoExecute, or KEY- to remove it"


def edit_taints(current: Sequence[Taint], edits: Sequence[str]) -> list[Taint]:
    """Return a node's taints after the edits, which apply in order.

    Args:
        current: Its taints now.
        edits: `KEY[=VALUE]:EFFECT` sets a taint. `KEY[=VALUE][:EFFECT]-` removes those that match.

    Raises:
        UsageError: An edit is malformed, or removes a taint that the node does not have.
    """
    taints = list(current)
    for text in edits:
        is_removal = text.endswith("-")
        pair, colon, effect_name = text.removesuffix("-").partition(":")
        key, equals, value = pair.partition("=")
        if not key or not (colon or is_removal):
            raise UsageError(f"{text!r} is not a taint", hint=_SYNTAX_HINT)
        effect = _parse_effect(effect_name) if colon else None
        matching = [
            taint for taint in taints if taint.key == key and effect in (None, taint.effect)
        ]
        if is_removal:
            matching = [taint for taint in matching if not equals or taint.value == value]
            if not matching:
                hint = "`dray node taint NODE` lists its taints"
                raise UsageError(f"the node has no taint {text[:-1]}", hint=hint)
        taints = [taint for taint in taints if taint not in matching]
        if effect is not None and not is_removal:
            taints.append(Taint(key, value, effect))
    return taints


def _parse_effect(name: str) -> TaintEffect:
    """Accept the spellings of Kubernetes (`NoSchedule`) and of `x-dray` (`no_schedule`)."""
    normalized = name.lower().replace("_", "")
    if normalized == "prefernoschedule":
        raise UsageError(
            "the effect PreferNoSchedule is not supported",
            hint="use NoSchedule, or a node label with x-dray.anti_affinity",
        )
    if normalized not in _EFFECTS_BY_NAME:
        raise UsageError(f"{name!r} is not an effect", hint=_SYNTAX_HINT)
    return _EFFECTS_BY_NAME[normalized]
