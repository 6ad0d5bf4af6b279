"""Parses external autoscaling metrics from Prometheus responses and command output."""

from __future__ import annotations

import json
import math
from dataclasses import dataclass
from typing import Final

__all__ = ["QUOTED_CHARS_MAX", "MetricValue", "parse_prometheus_response", "parse_queue_output"]

QUOTED_CHARS_MAX: Final = 100  # of an invalid response that an error message quotes


@dataclass(frozen=True, slots=True)
class MetricValue:
    """A metric's value, or why it is unavailable."""

    value: float | None = None
    problem: str = ""


def parse_prometheus_response(body: bytes) -> MetricValue:
    """Return the one number of a reply to `/api/v1/query`."""
    try:
        reply = json.loads(body)
        if reply["status"] != "success":
            return MetricValue(
                problem=f"Prometheus refused the query: {str(reply['error'])[:QUOTED_CHARS_MAX]}"
            )
        kind, result = reply["data"]["resultType"], reply["data"]["result"]
        if kind == "vector":
            if len(result) != 1:
                return MetricValue(
                    problem=f"the query has {len(result)} results, but must have one"
                )
            result = result[0]["value"]
        return _parse_number(str(result[1]))
    except (ValueError, LookupError, TypeError, RecursionError):
        return MetricValue(problem="the response is not a number from Prometheus")


def parse_queue_output(output: bytes, exit_code: int | None) -> MetricValue:
    """Return the number that a command has printed."""
    text = output.decode(errors="replace").strip()
    if exit_code:
        detail = f": {text[:QUOTED_CHARS_MAX]}" if text else ""
        return MetricValue(problem=f"the command failed with exit code {exit_code}{detail}")
    return _parse_number(text)


def _parse_number(text: str) -> MetricValue:
    try:
        value = float(text)
    except ValueError:
        value = math.nan
    if not 0 <= value < math.inf:
        return MetricValue(problem=f"{text[:QUOTED_CHARS_MAX]!r} is not a valid number for scaling")
    return MetricValue(value)
