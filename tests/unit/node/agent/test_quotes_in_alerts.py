"""Wherever a node quotes a container's output, an alert can keep dray's words and drop the rest."""

from __future__ import annotations

import dataclasses
import itertools

import pytest

from dray.cluster.quotes import add_quote, omit_quote
from dray.node.agent.core.task_events import ContainerExited, format_exit_reason
from dray.node.runtime.core.exits import describe_check_failure

OUTPUT = "fatal: no table"


@pytest.mark.parametrize("exit_code", [None, 1, 137, 139])
def test_every_exit_reason_loses_only_its_quote(exit_code):
    """Also where another message embeds it."""
    names = [field.name for field in dataclasses.fields(ContainerExited) if field.default is False]
    for flags, error in itertools.product(itertools.combinations(names, 2), ("", "shim: gone")):
        for chosen in ((), flags[:1], flags[1:], flags):
            event = ContainerExited(exit_code, error=error, **dict.fromkeys(chosen, True))
            quoting = format_exit_reason(dataclasses.replace(event, detail=OUTPUT))
            assert OUTPUT in quoting
            assert omit_quote(f"web: {quoting}") == f"web: {format_exit_reason(event)}"


@pytest.mark.parametrize(("exit_code", "kept"), [(2, ": exit code 2"), (-1, "")])
def test_a_health_check_keeps_its_exit_code(exit_code, kept):
    """Without one, the engine's message and the output are one text."""
    reason = add_quote("its health check failed", describe_check_failure(exit_code, OUTPUT))
    assert omit_quote(reason) == f"its health check failed{kept}"


@pytest.mark.parametrize(
    ("words", "quote"),
    [
        ("it is not backed up: the before hook failed with exit code 2", f": {OUTPUT}"),
        ("db exited with code 1 on the restored data", f"; its log ends with:\n  {OUTPUT}"),
        ("old backups were not removed: the target forbids deleting", ""),
        ("it fails: cannot fetch: repository not found", ""),
    ],
)
def test_stored_problems_keep_the_words_of_dray(words, quote):
    """Those of earlier releases are worded alike."""
    assert omit_quote(words + quote) == words
