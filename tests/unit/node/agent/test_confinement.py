"""A node confines a tenant's tasks."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import Confinement, Security
from dray.node.agent.core.container_request import build_container_request
from dray.node.runtime.interface import ContainerNetwork
from tests.node_agent import an_entry
from tests.unit.node.agent.test_task_images import a_work


@pytest.mark.parametrize(
    ("confinement", "added", "dropped"),
    [(None, (), ()), (Confinement(), (), ("NET_RAW",)), (Confinement(), ("cap_net_raw",), ())],
)
def test_raw_sockets_need_cap_add(confinement, added, dropped):
    """Only in a tenant's project."""
    entry = an_entry(confinement=confinement, security=Security(cap_add=added))
    work = replace(a_work(), spec_entry=entry)
    request = build_container_request(work, ContainerNetwork("none"), mounts=(), shared={})
    assert request.spec.security.cap_drop == dropped
