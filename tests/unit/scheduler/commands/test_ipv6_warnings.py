"""A project that asks for IPv6 is warned while the cluster has it off."""

from __future__ import annotations

from dataclasses import replace

from dray.model import ClusterRecord, NetworkSpec, ProjectSpec
from dray.names import ClusterId
from dray.scheduler.commands.core.rules.checks import list_ipv6_warnings


def test_enable_ipv6_on_a_network_warns_if_the_cluster_has_no_ipv6_range():
    """A stored cluster of an earlier release has no IPv6 range, so it is off."""
    cluster = ClusterRecord(ClusterId("a"))
    project = ProjectSpec("shop", (), networks=(NetworkSpec("back", "b", enable_ipv6=True),))
    (warning,) = list_ipv6_warnings(cluster, project)
    assert warning.startswith("networks.back.enable_ipv6 ")
    assert not list_ipv6_warnings(replace(cluster, range6_cidr="fd00::/96"), project)
    assert not list_ipv6_warnings(cluster, replace(project, networks=()))
