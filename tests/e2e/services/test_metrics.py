"""A container with `x-dray.read_metrics` discovers and scrapes the cluster; no other one can."""

from __future__ import annotations

import json
from typing import Final

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.e2e.cluster import Cluster

COMPOSE: Final = """
name: shop
services:
  reader:
    image: dray-test/web:1
    x-dray: {read_metrics: true}
    deploy: {placement: {constraints: [node.hostname == host2]}, update_config: {monitor: 0s}}
  web:
    image: dray-test/web:1
    mem_limit: 64m
    deploy:
      labels: {prometheus.io/scrape: "true", prometheus.io/path: /cgi-bin/who}
      placement: {constraints: [node.hostname == host1]}
      update_config: {monitor: 0s}
"""
ENDPOINT: Final = "127.0.0.1:7408"


def get(cluster: Cluster, url: str, service: str = "reader") -> str:
    """Return what a service's container gets from a URL."""
    return cluster.dray("exec", f"shop/{service}", "wget", "-qO-", f"http://{url}")


def scrape_web(cluster: Cluster, path: str) -> dict[str, float]:
    """Return the samples of shop/web at a path, by name."""
    return {
        sample.name: sample.value
        for family in text_string_to_metric_families(get(cluster, ENDPOINT + path))
        for sample in family.samples
        if (sample.labels.get("project"), sample.labels.get("service")) == ("shop", "web")
    }


@pytest.mark.timeout(300)
def test_a_container_scrapes_node_and_service_metrics_through_discovery_endpoints(
    cluster: Cluster,
) -> None:
    """It gets another node's containers, the replicas and a labelled service."""
    cluster.up(COMPOSE, "--timeout", "60s")
    cluster.wait(lambda: bool(get(cluster, f"{ENDPOINT}/discovery/nodes")), "the endpoint answers")
    nodes = json.loads(get(cluster, f"{ENDPOINT}/discovery/nodes"))
    assert [group["labels"]["node"] for group in nodes] == ["host1", "host2"]
    path = nodes[0]["labels"]["__metrics_path__"]
    cluster.wait(lambda: "container_last_seen" in scrape_web(cluster, path), "web is measured")
    samples = scrape_web(cluster, path)
    assert samples["container_spec_memory_limit_bytes"] == 64 * 2**20
    assert samples["container_cpu_usage_seconds_total"] > 0
    assert 0 < samples["container_memory_working_set_bytes"] < 64 * 2**20
    assert scrape_web(cluster, "/metrics")["dray_service_replicas_ready"] == 1

    [web] = json.loads(get(cluster, f"{ENDPOINT}/discovery/services"))
    url = web["targets"][0] + web["labels"]["__metrics_path__"]
    cluster.wait(lambda: get(cluster, url).startswith("web-1 "), "the target answers")

    for address in (ENDPOINT, "reader:7408"):
        wget = ("wget", "-O-", f"http://{address}/metrics")
        status, out, err = cluster.try_dray("exec", "shop/web", *wget)
        assert status != 0
        assert "refused" in out + err
