"""Reads facts from the messages of older schedulers, which send no field for them.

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
