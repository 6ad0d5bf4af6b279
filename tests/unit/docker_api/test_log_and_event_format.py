"""Log lines and events have the form that Docker's programs read."""

from __future__ import annotations

import json

import pytest

from dray.docker_api.core.answers.log_frames import LogFormat, encode_log_line
from dray.docker_api.core.answers.swarm_events import (
    event_to_json,
    matches_filters,
    wants_engine_events,
    wants_swarm_events,
)
from dray.docker_api.core.entries import parse_filters
from dray.model import Event, EventKind, EventLevel
from dray.templates.swarm import swarm_service_id
from dray.views import LogLine, LogStream
from tests.support.builders import a_slot, node_id, task_id

LINE = LogLine(task_id(1), a_slot(), 1, 1_700_000_000_000_000_005, LogStream.STDERR, b"no\xff")


@pytest.mark.parametrize(
    ("how", "text"),
    [
        (LogFormat(), b"\2\0\0\0\0\0\0\4no\xff\n"),
        (LogFormat(is_raw=True), b"no\xff\n"),
        (LogFormat(stderr=False), b""),
        (LogFormat(is_raw=True, has_timestamps=True), b"2023-11-14T22:13:20.000000005Z no\xff\n"),
        (
            LogFormat(is_raw=True, has_details=True),
            b"com.docker.swarm.node.id=n,com.docker.swarm.service.id=s,"
            b"com.docker.swarm.task.id=%s no\xff\n" % task_id(1).encode(),
        ),
    ],
    ids=["framed", "terminal", "not asked for", "time", "details"],
)
def test_log_lines_are_encoded_framed_raw_or_timestamped_with_bytes_intact(
    how: LogFormat, text: bytes
) -> None:
    """Bytes stay as they were written."""
    assert encode_log_line(LINE, how, "n", "s") == text


def an_event(kind: EventKind, subject: str, reason: str) -> Event:
    """Return an event of the cluster."""
    return Event(1, 60.5, kind, EventLevel.INFO, subject, "", reason)


@pytest.mark.parametrize(
    ("event", "told"),
    [
        (an_event(EventKind.SERVICE, "shop/web", "service created"), "create"),
        (an_event(EventKind.SERVICE, "shop/web", "service scaled"), "update"),
        (an_event(EventKind.SERVICE, "shop/web", "service removed"), "remove"),
        (an_event(EventKind.NODE, "node n1", "node joined"), "create"),
        (an_event(EventKind.NODE, "node n1", "node drain"), "update"),
        (an_event(EventKind.TASK, "shop/web.1", "image not found"), None),
        (an_event(EventKind.PROJECT, "shop", "project created"), None),
    ],
    ids=lambda value: value.reason if isinstance(value, Event) else "",
)
def test_only_service_and_node_events_become_swarm_events(event: Event, told: str | None) -> None:
    """Swarm tells of services and nodes, not of tasks."""
    message = event_to_json(event, {"n1": node_id(1)})
    assert (message and message["Action"]) == told
    if message is not None:
        ids = {"service": swarm_service_id("shop", "web"), "node": node_id(1)}
        assert message["Actor"]["ID"] == ids[message["Type"]]
        assert (message["scope"], message["time"]) == ("swarm", 60)


@pytest.mark.parametrize(
    ("filters", "of_swarm", "of_engine", "has_event"),
    [
        ({}, True, True, True),
        ({"scope": ["swarm"]}, True, False, True),
        ({"scope": ["local"]}, False, True, False),
        ({"type": ["service"]}, True, False, True),
        ({"type": ["container"]}, False, True, False),
        ({"type": ["service", "container"]}, True, True, True),
        ({"event": ["create"]}, True, True, False),
        ({"service": ["shop"]}, True, True, True),
        ({"service": ["ops"]}, True, True, False),
        ({"container": ["c1"]}, True, True, False),
    ],
    ids=str,
)
def test_event_filters_select_swarm_or_engine_events(
    filters: dict[str, list[str]], of_swarm: bool, of_engine: bool, has_event: bool
) -> None:
    """Each side is asked only for what it can tell."""
    found = parse_filters(json.dumps(filters))
    message = event_to_json(an_event(EventKind.SERVICE, "shop/web", "service scaled"), {})
    assert message is not None
    assert (wants_swarm_events(found), wants_engine_events(found)) == (of_swarm, of_engine)
    assert matches_filters(message, found) is has_event
