"""The metrics that a node exports."""

from __future__ import annotations

from typing import Final

from prometheus_client import CollectorRegistry, generate_latest

from dray.model import MemberState, NodeUsage, RouteRequests, ServiceKey
from dray.node.dns.core.config import ServerCounts
from dray.node.features.monitoring.metrics import NodeMetrics
from dray.node.gossip.core.interface import GossipCounters
from tests.support.builders import task_id

WEB: Final = ServiceKey("shop", "web")
URL: Final = "https://a.test"
ROUTE: Final = f'project="shop",service="web",url="{URL}"'


def test_node_metrics_are_exported_with_names_and_types() -> None:
    """Counts, members by state and the lateness of gossip's loop are there, each with a type."""
    counts = GossipCounters(probes=7, suspicions=2, refutations=1, false_alarms=1)
    metrics = NodeMetrics(
        states=lambda: (),
        faults=lambda: (),
        usage=NodeUsage,
        is_connected=lambda: True,
        loops=lambda: (),
        counted=lambda: {
            "probes": counts.probes,
            "suspicions": counts.suspicions,
            "refutations": counts.refutations,
            "false_alarms": counts.false_alarms,
        },
        members=lambda: {MemberState.ALIVE: 5, MemberState.STALLED: 1},
        lateness_s=lambda: 0.125,
        names=lambda: ServerCounts(received=7, ready=4),
        requests=lambda: [
            RouteRequests(WEB, URL, task_id(number), 2, 1, (1, 1, *[0] * 12)) for number in (1, 2)
        ],
    )
    registry = CollectorRegistry(auto_describe=False)
    registry.register(metrics)
    lines = generate_latest(registry).decode().splitlines()
    for line in (
        'dray_node_gossip_total{what="probes"} 7.0',
        'dray_node_gossip_total{what="suspicions"} 2.0',
        'dray_node_gossip_total{what="refutations"} 1.0',
        'dray_node_gossip_total{what="false_alarms"} 1.0',
        'dray_node_gossip_members{state="alive"} 5.0',
        'dray_node_gossip_members{state="stalled"} 1.0',
        'dray_node_gossip_members{state="dead"} 0.0',
        "dray_node_gossip_lateness_seconds 0.125",
        'dray_node_dns_total{what="received"} 7.0',
        'dray_node_dns_total{what="ready"} 4.0',
        'dray_node_dns_total{what="malformed"} 0.0',
        f"dray_node_ingress_requests_total{{{ROUTE}}} 4.0",
        f"dray_node_ingress_errors_total{{{ROUTE}}} 2.0",
        f'dray_node_ingress_duration_seconds_bucket{{le="0.001",{ROUTE}}} 2.0',
        f'dray_node_ingress_duration_seconds_bucket{{le="+Inf",{ROUTE}}} 4.0',
        "# TYPE dray_node_gossip_total counter",
        "# TYPE dray_node_gossip_lateness_seconds gauge",
    ):
        assert line in lines
