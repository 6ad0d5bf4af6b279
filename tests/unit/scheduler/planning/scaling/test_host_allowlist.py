"""Which hosts the leader may query for a metric."""

from __future__ import annotations

import pytest

from dray.scheduler.planning.scaling.metric_values import is_host_allowed

ALLOWED = ("10.0.0.5", "192.0.2.0/24", "*.example.com", "Metrics.test")


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        ("10.0.0.5", True),
        ("192.0.2.77", True),
        ("prom.EXAMPLE.com", True),
        ("metrics.test", True),
        ("10.0.0.6", False),
        ("10.0.0.5.test", False),
        ("example.com", False),
        ("notexample.com", False),
        ("::ffff:10.0.0.5", False),
        ("", False),
    ],
)
def test_only_allowlisted_hosts_are_queried(host: str, expected: bool) -> None:
    """By name, address, range or domain."""
    assert is_host_allowed(host, ALLOWED) is expected
    assert is_host_allowed(host, ("*",)) is bool(host)
    assert not is_host_allowed(host, ())
