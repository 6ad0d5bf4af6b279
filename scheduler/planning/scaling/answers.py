"""Parses external autoscaling metrics from Prometheus responses and command output."""

from __future__ import annotations

import json
import math
from dataclasses import dataclass
from typing import Final

__all__ = ["SAID_MAX", "Answer", "prometheus_answer", "queue_answer"]

SAID_MAX: Final = 100  # of an invalid response that an error message quotes


@dataclass(frozen=True, slots=True)
class Answer:
    """A metric's value, or why it is unavailable."""

    value: float | None = None
    problem: str = ""


def prometheus_answer(body: bytes) -> Answer:
    """Return the one number of a reply to `/api/v1/query`."""
    try:
        reply = json.loads(body)
        if reply["status"] != "success":
            return Answer(problem=f"Prometheus refused the query: {str(reply['error'])[:SAID_MAX]}")
        kind, result = reply["data"]["resultType"], reply["data"]["result"]
        if kind == "vector":
            if len(result) != 1:
                return Answer(problem=f"the query has {len(result)} results, but must have one")
            result = result[0]["value"]
        return _parse_number(str(result[1]))
    except (ValueError, LookupError, TypeError, RecursionError):
        return Answer(problem="the answer is not a number from Prometheus")


def queue_answer(output: bytes, exit_code: int | None) -> Answer:
    """Return the number that a command has printed."""
    text = output.decode(errors="replace").strip()
    if exit_code:
        detail = f": {text[:SAID_MAX]}" if text else ""
        return Answer(problem=f"the command ended with exit code {exit_code}{detail}")
    return _parse_number(text)


def _parse_number(text: str) -> Answer:
    try:
        value = float(text)
    except ValueError:
        value = math.nan
    if not 0 <= value < math.inf:
        return Answer(problem=f"{text[:SAID_MAX]!r} is not a valid number for scaling")
    return Answer(value)
