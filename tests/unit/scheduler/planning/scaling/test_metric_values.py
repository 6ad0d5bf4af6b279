"""Metric values are parsed from Prometheus responses and command output."""

from __future__ import annotations

import json

import pytest

from dray.scheduler.planning.scaling.metric_values import (
    parse_prometheus_response,
    parse_queue_output,
)


def _reply(kind: str, result: object) -> bytes:
    return json.dumps(
        {"status": "success", "data": {"resultType": kind, "result": result}}
    ).encode()


@pytest.mark.parametrize(
    ("body", "value", "problem"),
    [
        (_reply("scalar", [1.5, "42"]), 42.0, ""),
        (_reply("vector", [{"metric": {}, "value": [1.5, "0.5"]}]), 0.5, ""),
        (_reply("vector", []), None, "has 0 results"),
        (
            _reply("vector", [{"metric": {}, "value": [1.5, "NaN"]}]),
            None,
            "'NaN' is not a valid number",
        ),
        (_reply("matrix", [{"metric": {}, "values": []}]), None, "not a number from Prometheus"),
        (b'{"status": "error", "error": "parse error"}', None, "refused the query: parse error"),
        (b"<html>", None, "not a number from Prometheus"),
        (b"[]", None, "not a number from Prometheus"),
        (b"[" * 60_000, None, "not a number from Prometheus"),
    ],
)
def test_a_prometheus_response_parses_to_a_number_or_a_problem(
    body: bytes, value: float | None, problem: str
) -> None:
    """One number, of any kind of result that has one."""
    answer = parse_prometheus_response(body)
    assert answer.value == value
    assert problem in answer.problem


@pytest.mark.parametrize(
    ("output", "exit_code", "value", "problem"),
    [
        (b" 17\n", 0, 17.0, ""),
        (b"", 0, None, "printed no valid number"),
        (b"-1", 0, None, "no valid number for scaling; its log ends with: -1"),
        (b"no route", 1, None, "exit code 1: no route"),
        (b"100000", 0, 100_000.0, ""),
        (b"bad login 100000", 1, None, "exit code 1: bad login (hidden)"),
    ],
)
def test_command_output_parses_to_a_number_or_a_problem(
    output: bytes, exit_code: int, value: float | None, problem: str
) -> None:
    """The number, if the command succeeded."""
    answer = parse_queue_output(output, exit_code, hidden=["100000"])
    assert answer.value == value
    assert problem in answer.problem
