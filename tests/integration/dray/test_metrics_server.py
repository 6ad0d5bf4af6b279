"""Metrics cost a daemon next to nothing until somebody asks for them."""

from __future__ import annotations

import urllib.request

from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from dray.addresses import HostPort
from dray.daemon.metrics_server import MetricsServer
from tests.lab.ports import free_ports


class _Metrics(Collector):
    def collect(self) -> list[GaugeMetricFamily]:
        """Return one metric."""
        return [GaugeMetricFamily("dray_answer", "What it is.", value=42.0)]


def test_metrics_are_created_lazily_on_the_first_scrape() -> None:
    """Nobody asks: nothing is made. Whoever asks gets them, and the server ends when it is told."""
    made: list[_Metrics] = []

    def make() -> _Metrics:
        made.append(_Metrics())
        return made[-1]

    [port] = free_ports(1)
    server = MetricsServer(make, HostPort("127.0.0.1", port))
    server.start()
    try:
        assert not made
        for _ in range(2):
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=10) as answer:
                assert "dray_answer 42.0" in answer.read().decode().splitlines()
        assert len(made) == 1
    finally:
        server.stop()
    server.stop()  # harmless
    again = MetricsServer(make, HostPort("127.0.0.1", port))
    again.start()  # the address is free
    again.stop()


def test_the_ipv6_wildcard_also_listens_on_ipv4() -> None:
    """`[::]` is what people write for everything."""
    [port] = free_ports(1)
    server = MetricsServer(_Metrics, HostPort("::", port))
    server.start()
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=10) as answer:
            assert answer.status == 200
    finally:
        server.stop()
