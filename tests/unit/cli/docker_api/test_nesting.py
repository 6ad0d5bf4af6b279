"""JSON that is nested too deep is refused wherever a request may have some."""

from __future__ import annotations

import base64

import pytest

from dray.cli.docker_api.core.changes import credentials
from dray.cli.docker_api.core.entries import parse_filters
from dray.cli.docker_api.core.requests import json_of
from dray.errors import InvalidRequest

DEEP = b"[" * 200_000


def test_filters_bodies_and_credentials() -> None:
    """Python's parser raises a `RecursionError`, which is no `ValueError`."""
    with pytest.raises(InvalidRequest, match="invalid filter"):
        parse_filters(DEEP.decode())
    with pytest.raises(InvalidRequest, match="not JSON"):
        json_of(DEEP)
    with pytest.raises(InvalidRequest, match="X-Registry-Auth"):
        credentials(base64.urlsafe_b64encode(DEEP).decode(), "web:1")
