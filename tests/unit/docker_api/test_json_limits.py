"""JSON that is nested too deep, or holds what is not text, is refused wherever a request has it."""

from __future__ import annotations

import base64

import pytest

from dray.docker_api.core.changes import parse_registry_auth_header
from dray.docker_api.core.entries import parse_filters
from dray.docker_api.core.values import parse_body
from dray.errors import InvalidRequest

DEEP = b"[" * 200_000


def test_deeply_nested_json_is_refused_in_filters_bodies_and_credentials() -> None:
    """Python's parser raises a `RecursionError`, which is no `ValueError`."""
    with pytest.raises(InvalidRequest, match="invalid filter"):
        parse_filters(DEEP.decode())
    with pytest.raises(InvalidRequest, match="not JSON"):
        parse_body(DEEP)
    with pytest.raises(InvalidRequest, match="X-Registry-Auth"):
        parse_registry_auth_header(base64.urlsafe_b64encode(DEEP).decode(), "web:1")


def test_a_lone_surrogate_is_refused() -> None:
    """JSON can spell it, and UTF-8 cannot. A whole pair is a character like any other."""
    with pytest.raises(InvalidRequest, match="invalid filter"):
        parse_filters(r'{"name": ["\ud800"]}')
    for body in (rb'{"Env": ["A=\ud800"]}', rb'{"\udc00": 1}'):
        with pytest.raises(InvalidRequest, match="half of a surrogate pair"):
            parse_body(body)
    with pytest.raises(InvalidRequest, match="X-Registry-Auth"):
        parse_registry_auth_header(
            base64.urlsafe_b64encode(rb'{"username": "\ud800"}').decode(), "web:1"
        )
    assert parse_body(rb'{"Name": "\ud83d\ude00"}') == {"Name": "\N{GRINNING FACE}"}
