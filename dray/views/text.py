"""Formats states, ports and changes for the messages of both the library and the CLI."""

from __future__ import annotations

import enum
import re
from typing import TYPE_CHECKING, Final
lazy import json

lazy from dray.utils.text_pairs import shorten_pair

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from dray.model import GitCommit, PublishedPort
    from dray.views import (
        LogLine,
        NextAction,
        RecentChange,
        Risk,
        Rollout,
        ServiceChange,
        SlotStateCount,
        SpecChange,
    )


_RESOURCE_SECTIONS: Final = ("networks.", "volumes.", "configs.", "secrets.")
_WORD_BY_PRESENCE: Final = {("", "there"): "added", ("there", "removed"): "removed"}
_MOUNT_PATH: Final = re.compile(r"^volumes\.(/.*)(\.(?:source|type|read_only))$")
CRASH_LOOP_LABEL: Final = "crash-loop"
RESTART_PATH: Final = "x-dray restart"  # of a change that only asks for new tasks, in JSON
RESTART_TEXT: Final = "new containers were requested"
_COMMIT_ID_CHARS: Final = 8
LOG_LINE_CHARS_MAX: Final = 200


def enum_name(value: enum.Enum | None) -> str:
    """Return an enumeration's value as users write it: lower case; empty for None."""
    return "" if value is None else value.name.lower()


def format_slot_counts(slots: Sequence[SlotStateCount]) -> str:
    """Return slots by state, "2 running, 1 crash-loop"; empty without any."""
    counts = [(s.count - s.crash_looping - s.stopped, enum_name(s.state)) for s in slots]
    counts.append((sum(slot.stopped for slot in slots), "stopped"))
    counts.append((sum(slot.crash_looping for slot in slots), CRASH_LOOP_LABEL))
    return ", ".join(f"{count} {state}" for count, state in counts if count)


def format_replica_counts(slots: Sequence[SlotStateCount], desired: int) -> str:
    """Return how many replicas are up, then the others: "2 of 3 running, 1 in a crash loop".

    A job that has no running replica counts its completed ones: "1 of 1 completed".
    """
    counts = {enum_name(s.state): s.count - s.crash_looping - s.stopped for s in slots}
    counts["stopped"] = sum(slot.stopped for slot in slots)
    counts["in a crash loop"] = sum(slot.crash_looping for slot in slots)
    if not desired:
        return format_slot_counts(slots) or "no containers"
    goal = "completed" if counts.get("completed") and not counts.get("running") else "running"
    reached = f"{counts.pop(goal, 0)} of {desired} {goal}"
    return ", ".join([reached, *(f"{count} {state}" for state, count in counts.items() if count)])


def format_canary_requests(rollout: Rollout) -> str:
    """Return how many requests to each revision failed, during a canary update."""
    canary = rollout.canary
    if canary is None or not canary.old_requests + canary.new_requests:
        return ""
    return (
        f"failed requests: {canary.new_errors} of {canary.new_requests} with revision "
        f"{rollout.to_revision}, {canary.old_errors} of {canary.old_requests} with revision "
        f"{rollout.from_revision}"
    )


def format_last_output(lines: Sequence[LogLine], lines_max: int) -> tuple[str, ...]:
    """Return the end of one container's output as plain text, without what looks like a secret.

    Earlier containers of a crash loop only repeat it. The newest may just have started, so the one
    before it is taken if that has printed more.
    """
    from dray.utils.secret_text import hide_secrets  # compiling its patterns would slow every start
    from dray.utils.terminal_text import to_plain_text

    by_run: dict[tuple[str, int], list[LogLine]] = {}
    for line in sorted(lines, key=lambda line: line.unix_ns):
        by_run.setdefault((line.task_id, line.attempt), []).append(line)
    run = max(reversed([[], *by_run.values()][-2:]), key=len)
    texts = (line.line[: 8 * LOG_LINE_CHARS_MAX].decode(errors="replace") for line in run)
    plain = [hide_secrets(to_plain_text(text)).rstrip()[:LOG_LINE_CHARS_MAX] for text in texts]
    return tuple(text for text in plain if text)[-lines_max:] if lines_max else ()


def format_action(action: NextAction) -> str:
    """Return a command with its purpose as a comment, so that the whole line can be pasted."""
    return "  # ".join(filter(None, (action.command, action.purpose)))


def abbreviate_commit(commit_id: str) -> str:
    """Return the first digits of a commit's id."""
    return commit_id[:_COMMIT_ID_CHARS]


def format_commit(commit: GitCommit | None, *, with_subject: bool = False) -> str:
    """Return "1a2b3c4d", with "-dirty" if the checkout had changes, or "?" if that is unknown."""
    if commit is None:
        return ""
    text = abbreviate_commit(commit.id) + {False: "", True: "-dirty", None: "?"}[commit.has_changes]
    return f"{text} ({commit.subject})" if with_subject and commit.subject else text


def format_recent_change(change: RecentChange, when: str) -> str:
    """Return "revision 4, deployed 2 min ago by anna: image: a → b"."""
    text = f"revision {change.revision}, deployed {when}" + f" by {change.by}" * bool(change.by)
    if change.commit is not None:
        text += f" from commit {format_commit(change.commit, with_subject=True)}"
    differences = "; ".join(change.differences)
    more = f"; and {change.omitted} more" if change.omitted else ""
    return f"{text}: {differences}{more}" if differences else text


def describe_risk(risk: Risk) -> str:
    """Return a risk and its fix as one line."""
    condition = f"without {risk.if_lost}, " if risk.if_lost else ""
    return f"{condition}{risk.effect}. Fix: {risk.fix}"


def format_number(number: float, digits: int = 3) -> str:
    """Round a number's fraction to so many significant digits: "0.000012", "99.5", "123457".

    Unlike the format `g`, this never writes an exponent.
    """
    from decimal import Decimal

    if abs(number) >= 10 ** (digits - 1):
        return f"{number:.0f}"
    return f"{Decimal(f'{number:.{digits}g}'):f}"


def pluralize(number: int, noun: str) -> str:
    """Return a number with its noun: "1 task", "2 tasks"."""
    return f"{number} {noun}{'s' * (number != 1)}"


def join_truncated(names: Sequence[str], shown_max: int) -> str:
    """Return the first names, and the number of the others: "a, b and 3 more"."""
    others = len(names) - shown_max
    return ", ".join(names[:shown_max]) + (f" and {others} more" if others > 0 else "")


def format_ports(ports: Iterable[PublishedPort]) -> str:
    """Return published ports as Docker shows them: "8080->80/tcp, 9000-9002->9000-9002/udp"."""
    runs: list[list[PublishedPort]] = []
    for port in ports:
        if runs and _continues_range(runs[-1][-1], port):
            runs[-1].append(port)
        else:
            runs.append([port])
    return ", ".join(map(_format_port_mapping, runs))


def _continues_range(before: PublishedPort, port: PublishedPort) -> bool:
    """Return whether a port continues a contiguous range."""
    return (
        before.published > 0
        and not before.published_end
        and port.published - before.published == port.target - before.target == before.count
        and (port.protocol, port.host_ip) == (before.protocol, before.host_ip)
        and port.mode is before.mode
    )


def _format_port_mapping(ports: Sequence[PublishedPort]) -> str:
    first, last = ports[0], ports[-1]
    published = _format_port_range(first.published, last.last_published)
    target = _format_port_range(first.target, last.target_end or last.target)
    host = f"[{first.host_ip}]" if ":" in first.host_ip else first.host_ip
    where = f"{host}:{published}" if host else published
    return f"{where}->{target}/{enum_name(first.protocol)}"


def _format_port_range(first: int, last: int) -> str:
    if not first:
        return "any"  # the node chooses it
    return str(first) if first == last else f"{first}-{last}"


def change_lines(
    project: str, changes: Sequence[ServiceChange], *, show_values: bool = False
) -> list[str]:
    """Return a line per changed service, followed by a line for each of its differences.

    Confidential values are hidden, unless `show_values` is set.
    """
    lines: list[str] = []
    for change in changes:
        revision = f" (revision {change.revision})" if change.revision else ""
        lines.append(f"{project}/{change.service} {enum_name(change.kind)}{revision}")
        lines += [
            f"    {format_difference(difference, show_values=show_values)}"
            for difference in change.changes
            if difference.path != RESTART_PATH  # "replaced" says it
        ]
    return lines


def format_difference(
    change: SpecChange, *, show_values: bool = False, is_whole: bool = False
) -> str:
    """Return one difference as a line: "image: a → b". Long values are shortened by default."""
    if change.path == RESTART_PATH:
        return RESTART_TEXT
    old, new = mask_change(change, show_values=show_values)
    if (old, new) in _WORD_BY_PRESENCE and change.path.startswith(_RESOURCE_SECTIONS):
        return f"{change.path}: {_WORD_BY_PRESENCE[old, new]}"
    if old != new and old.split() == new.split():  # only quoting shows what differs
        old, new = json.dumps(old), json.dumps(new)
    else:
        old, new = " ".join(old.split()), " ".join(new.split())
    if not is_whole:
        old, new = shorten_pair(old, new)
    before, after = f"{old} → " if old else "", new or "(not set)"
    path = _MOUNT_PATH.sub(r"volumes[\1]\2", change.path)
    return f"{path}: {before}{after}"


def mask_change(change: SpecChange, *, show_values: bool = False) -> tuple[str, str]:
    """Return the values before and after a change; confidential parts only with `show_values`."""
    from dray.utils.secret_text import HIDDEN  # compiling its patterns would slow every start

    before, after = change.masked_before, change.masked_after
    if show_values or not (before or after):
        before, after = change.before, change.after
    if before != after or HIDDEN not in after:
        return before, after
    is_single = after.count(HIDDEN) == 1
    return before, after.replace(HIDDEN, "(changed)") if is_single else "(a hidden part changed)"
