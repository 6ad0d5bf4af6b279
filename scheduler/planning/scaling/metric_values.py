"""Parses external autoscaling metrics, and checks which Prometheus hosts may supply them.

Anyone who may deploy a project chooses the address, and the leader can reach hosts that its users
cannot.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterable
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from typing import Final

from dray.cluster.quotes import add_quote
from dray.utils.secret_text import hide_known_text, hide_secrets, list_secret_values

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
    except ValueError, LookupError, TypeError, RecursionError:
        return MetricValue(problem="the response is not a number from Prometheus")


def parse_queue_output(
    output: bytes, exit_code: int | None, hidden: Iterable[str] = ()
) -> MetricValue:
    """Return the number that a command has printed; a problem shows no `hidden` value."""
    text = output.decode(errors="replace").strip()
    if exit_code:
        problem = f"the command failed with exit code {exit_code}"
    elif (value := _parse_number(text)).problem:
        problem = "the command printed no valid number for scaling"
    else:
        return value
    quoted = hide_secrets(hide_known_text(text, list_secret_values(hidden)))
    return MetricValue(problem=add_quote(problem, quoted[:QUOTED_CHARS_MAX]))


def _parse_number(text: str) -> MetricValue:
    try:
        value = float(text)
    except ValueError:
        value = math.nan
    if not 0 <= value < math.inf:
        return MetricValue(problem=f"{text[:QUOTED_CHARS_MAX]!r} is not a valid number for scaling")
    return MetricValue(value)


def is_host_allowed(host: str, allowed: Iterable[str]) -> bool:
    """Return whether the allowlist matches a host.

    Args:
        host: A name or an address.
        allowed: Names, addresses, ranges, `*.example.com` for all names below one, and `*` for all.
    """
    return any(_matches_pattern(pattern.strip().lower(), host.lower()) for pattern in allowed)


def _matches_pattern(allowed: str, host: str) -> bool:
    if allowed in ("*", host):
        return bool(host)
    try:
        address = ip_address(host)
    except ValueError:
        return allowed.startswith("*.") and host.endswith(allowed[1:])
    try:
        return address in ip_network(allowed, strict=False)
    except ValueError:  # a name
        return False
