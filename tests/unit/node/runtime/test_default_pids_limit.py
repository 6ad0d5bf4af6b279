"""A container without a limit of processes gets a share of the node's."""

from dataclasses import replace

import pytest

from dray.model import ResourceLimits
from dray.node.agent.core.container_request import build_container_request
from dray.node.runtime.docker.core.create_request import build_create_body
from dray.node.runtime.interface import ContainerNetwork
from dray.node.runtime.processes import read_default_pids_limit
from tests.support.clusters.node_agent import an_entry
from tests.unit.node.agent.agent_harness import a_work


@pytest.mark.parametrize(
    ("pid_max", "threads_max", "expected"),
    [
        (32_768, 500_000, 8_192),
        (4_194_304, 120_000, 30_000),
        (32_768, 7_000, 4_096),
        ("", "", 4_096),
    ],
)
def test_the_default_pid_limit_follows_the_kernels_lower_limit(
    tmp_path, pid_max, threads_max, expected
):
    """A small node, or one whose limits cannot be read, gets the minimum."""
    (tmp_path / "pid_max").write_text(f"{pid_max}\n")
    (tmp_path / "threads-max").write_text(f"{threads_max}\n")
    assert read_default_pids_limit(tmp_path) == expected


@pytest.mark.parametrize(("own", "sent"), [(None, 8_192), (-1, -1), (50, 50), (99_999, 99_999)])
def test_a_services_own_pid_limit_wins(own, sent):
    """Also -1, which lifts it."""
    work = replace(a_work(), spec_entry=an_entry(limits=ResourceLimits(pids=own)))
    request = build_container_request(work, ContainerNetwork("none"), mounts=(), shared={})
    assert build_create_body(request, default_pids=8_192).body["HostConfig"]["PidsLimit"] == sent
