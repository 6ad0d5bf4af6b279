"""Chooses the Caddy that the proxy tests run; tests/upstream runs them with a current one."""

import pytest

from tests.support.servers.caddy import DEBIAN_CADDY


@pytest.fixture
def caddy_program() -> str:
    """The distribution's Caddy."""
    return DEBIAN_CADDY
