"""Reads facts from the messages of older daemons, which send no field for them.

Those releases do not change, so these texts must not follow the current wording.
"""

from __future__ import annotations

import re
from collections.abc import Iterable


def are_port_problems(problems: Iterable[str]) -> bool:
    """Stand in for `Service.has_only_port_problems`."""
    return all(problem.startswith("not published on ") for problem in problems)


def parse_awaited_jobs(messages: Iterable[str]) -> list[str]:
    """Stand in for `Service.awaited_jobs`."""
    return re.findall(r"waits for (\S+) to complete", " ".join(messages))


def is_queued(reason: str) -> bool:
    """Stand in for `Task.is_queued`."""
    return reason.startswith("waits for ")


def refuses_to_suspend_schedules(message: str) -> bool:
    """Return whether an error is from a release that cannot stop a scheduled job."""
    return "only replicated services" in message


def is_rebooted(reason: str) -> bool:
    """Stand in for `AttemptReport.is_rebooted`."""
    return reason == "the node has rebooted; waiting for the Docker Engine"


def has_hook_failed(reason: str) -> bool:
    """Stand in for `AttemptReport.has_hook_failed`."""
    return reason.startswith("pre_stop ")


def parse_unpublished(message: str) -> list[tuple[str, str]]:
    """Stand in for `Fault.unpublished`: return each service with its reason."""
    parts = (text.partition(" is not published here: ") for text in message.split("; "))
    return [(service, reason) for service, found, reason in parts if found]


def is_only_unpublished(message: str, refusals: Iterable[tuple[str, str]]) -> bool:
    """Stand in for `Fault.is_only_unpublished`, given the node's services and their reasons."""
    for service, reason in refusals:
        message = message.replace(f"{service} is not published here: {reason}", "")
    return not message.strip("; ")


def parse_database_losses(warnings: Iterable[str]) -> list[tuple[str, str, str]]:
    """Stand in for `database_losses`: return the service, the path and the problem of each."""
    deleted = r"this deletes the database in the container of (\S+), at (.+); `dray status` "
    unknown = r"it is unknown whether this deletes a database in a container: (\S+) was not read: "
    losses = []
    for warning in warnings:
        if found := re.match(deleted, warning, re.DOTALL):
            losses.append((found[1], found[2], ""))
        elif found := re.match(unknown, warning):
            losses.append((found[1], "", warning[found.end() :]))
    return losses


def leaves_anonymous_data(warnings: Iterable[str]) -> bool:
    """Stand in for `UpdateNodeResponse.leaves_anonymous_data`."""
    return any("anonymous volume" in warning for warning in warnings)
