"""Chooses the Caddy that the proxy tests run; tests/upstream runs them with a current one."""

import os

import pytest

from tests.support.servers.caddy import DEBIAN_CADDY


@pytest.fixture
def caddy_program() -> str:
    """The distribution's Caddy, unless DRAY_LAB_CADDY names another."""
    return os.environ.get("DRAY_LAB_CADDY", DEBIAN_CADDY)
