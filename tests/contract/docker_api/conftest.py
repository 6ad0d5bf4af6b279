"""The socket that Docker's API is served on, and the engine behind it."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from dray.docker_api.listening import listen_on_unix_socket
from tests.contract.client.long_timeouts import long_timeouts  # noqa: F401
from tests.support.fakes.recording_engine import EngineDouble


@pytest.fixture
def listener(tmp_path: Path) -> Iterator[socket.socket]:
    """Listen in a folder of the test."""
    with listen_on_unix_socket(tmp_path / "run/docker.sock") as found:
        yield found


@pytest.fixture
def engine(tmp_path: Path) -> EngineDouble:
    """Return an engine that does not run yet."""
    return EngineDouble(tmp_path / "engine.sock")
