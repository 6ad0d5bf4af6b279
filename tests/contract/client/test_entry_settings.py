"""The port of the nodes' health URL, through the API."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.errors import AlreadyExists, InvalidRequest
from dray.model import PublishedPort
from tests.contract.client.rig import cluster, project_of, with_nodes
from tests.support.builders import a_service


async def test_the_health_port_must_be_free():
    """A refusal, or a change of something else, leaves the port as it is."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        await client.apply_project(
            project_of(replace(a_service(), ports=(PublishedPort(80, 8080),)))
        )
        await client.update_entry(health_port=8404)
        for port in (-1, 443, 7400, 65_536):
            with pytest.raises(InvalidRequest):
                await client.update_entry(health_port=port)
        with pytest.raises(AlreadyExists, match="shop/web"):
            await client.update_entry(health_port=8080)
        await client.update_entry()
        assert (await client.get_ingress()).health_port == 8404
        await client.update_entry(health_port=0)
        assert (await client.get_ingress()).health_port == 0
