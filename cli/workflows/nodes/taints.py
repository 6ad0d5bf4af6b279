"""Implements `dray node taint`, whose arguments follow those of `kubectl taint`."""

from __future__ import annotations

import argparse
import contextlib
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from dray.cli.base.exit_status import ExitCode
from dray.cli.terminal.confirm import ask_yes_no
from dray.cli.views.taints import TaintsView, describe_evictions, describe_update_risk, format_taint
from dray.client import Client, Write
from dray.errors import FailedPrecondition, NotFound, UsageError
from dray.model import ServiceKey, ServiceSpec, SlotKey, Taint, TaintEffect
from dray.views import Node, RolloutState, SlotState, UpdateNodeResponse
from dray.views.text import pluralize

if TYPE_CHECKING:
    from dray.cli.base.context import Context


_EFFECTS_BY_NAME: Final = {
    "noschedule": TaintEffect.NO_SCHEDULE,
    "noexecute": TaintEffect.NO_EXECUTE,
}
_SYNTAX_HINT: Final = "write KEY[=VALUE]:NoSchedule or KEY[=VALUE]:NoExecute, or KEY- to remove it"


def run_taint_command(args: argparse.Namespace, context: Context) -> ExitCode:
    """List the taints; or print what the edits do to running tasks, and apply them."""
    node = context.call(lambda client: client.get_node(args.node)).node
    assert node is not None
    name, current = node.record.name, node.record.taints
    if not args.taints:
        context.print_result(TaintsView(current))
        return ExitCode.CONVERGED
    wanted = edit_taints(current, args.taints)
    added = [taint for taint in wanted if taint not in current]
    removed = [taint for taint in current if taint not in wanted]
    if not added and not removed:
        print(f"node {name}: no change", file=context.out)
        return ExitCode.CONVERGED
    evictions = context.call(lambda client: _predict_evictions(client, node, wanted, added))
    intolerant = context.call(lambda client: _list_slots_without_toleration(client, name, added))
    if evictions:
        count = pluralize(len(evictions), "task")
        print(f"node {name} has {count} without a toleration:", file=context.out)
        print(*(f"  {line}" for line in evictions), sep="\n", file=context.out, flush=True)
        if not args.dry_run and not args.yes:
            _require_confirmation(context, f"Evict {count} from {name}?")
    if not args.dry_run:
        context.call(lambda client: _write_taints(client, node, wanted, is_dry_run=False))
    for verb, taints in (("removed", removed), ("set", added)):
        for taint in taints:
            outcome = f"would be {verb}" if args.dry_run else verb
            print(f"node {name}: taint {format_taint(taint)} {outcome}", file=context.out)
    if added:
        running = "" if evictions else "running tasks stay; "
        print(f"{running}new tasks need a toleration", file=context.out, flush=True)
    if intolerant:
        context.warn(describe_update_risk(name, intolerant))
    return ExitCode.CONVERGED


def _require_confirmation(context: Context, question: str) -> None:
    if not sys.stdin.isatty():
        raise UsageError(
            "nothing was changed: evicting tasks needs confirmation, and this is not a terminal",
            hint="add --yes, or use NoSchedule to keep running tasks",
        )
    if not ask_yes_no(context, question):
        raise FailedPrecondition("nothing was changed")


async def _write_taints(
    client: Client, node: Node, wanted: Sequence[Taint], *, is_dry_run: bool
) -> UpdateNodeResponse:
    """Replace all taints in one write, unless the node has changed since it was read."""
    return await client.update_node(
        node.record.name,
        Write(if_revision=node.revision, dry_run=is_dry_run),
        taints=wanted,
        taints_removed=sorted({taint.key for taint in node.record.taints}),
    )


async def _predict_evictions(
    client: Client, node: Node, wanted: Sequence[Taint], added: Sequence[Taint]
) -> list[str]:
    """Check the change with a dry run, and describe each task that it would evict."""
    preview = await _write_taints(client, node, wanted, is_dry_run=True)
    evicting = [taint for taint in added if taint.effect is TaintEffect.NO_EXECUTE]
    name = node.record.name
    plan = None if preview.header.is_observed is False else preview.actions
    return describe_evictions(
        name, await _list_slots_without_toleration(client, name, evicting), plan
    )


async def _list_slots_without_toleration(
    client: Client, node: str, taints: Sequence[Taint]
) -> list[SlotKey]:
    """Return the slots on a node whose service does not tolerate all of the taints.

    The plan alone would miss some: it covers one scheduling round, and needs a leader.
    """
    tasks = (await client.list_tasks(node=node)).tasks if taints else ()
    slots = {
        task.slot
        for task in tasks
        if task.state is not SlotState.COMPLETED and not task.is_stopping
    }
    intolerant = set()
    for key in {slot.service_key for slot in slots}:
        for spec in await _fetch_specs_in_use(client, key):
            if not all(taint.is_tolerated(spec.dray.tolerations) for taint in taints):
                intolerant.add(key)
    return sorted(slot for slot in slots if slot.service_key in intolerant)


async def _fetch_specs_in_use(client: Client, key: ServiceKey) -> list[ServiceSpec]:
    """Return a service's newest spec; unless its last update completed, also the previous one."""
    services = []
    with contextlib.suppress(NotFound):  # the service is being removed
        newest = (await client.get_service(key.project, key.service)).service
        services.append(newest)
        rollout = newest.rollout if newest else None
        if rollout is not None and rollout.state is not RolloutState.COMPLETED:
            reply = await client.get_service(key.project, key.service, rollout.from_revision)
            services.append(reply.service)
    return [service.record.spec for service in services if service]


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
