"""The port of the nodes' health URL, through the API."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import Mock

import pytest

from dray.errors import AlreadyExists, InvalidRequest
from dray.model import Availability, PublishedPort
from dray.scheduler.features.ingress.entry.core.status import list_entry_symptoms
from dray.scheduler.features.ingress.entry.loop import EntryLoop
from dray.scheduler.store.core.keys import ENTRY_KEY
from dray.scheduler.store.interface import Compare, CompareField, Put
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


async def test_the_leader_stores_the_decision_only_while_something_follows_it():
    """The nodes send no entry report, like those of an older release, and get no message."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        made.lead()
        fence = Compare("/no-such-key", CompareField.MOD_REVISION, 0)
        daemon = Mock(app=made.first.app, term=Mock(fence=fence))

        async def decide():
            loop = EntryLoop(daemon, lambda _: "")  # each time as a new leader
            await loop.step(made.first.leadership.held.observed)
            return [node.state for node in (await client.get_ingress()).entry_nodes]

        assert await decide() == []
        await client.update_entry(health_port=8404)
        assert await decide() == ["entry", "entry"]
        (symptom,) = list_entry_symptoms(made.first.app.states.current())
        assert "n1" in symptom.problem.headline
        await client.update_node("n1", availability=Availability.DRAIN)
        assert await decide() == await decide() == ["leaving", "entry"]
        assert (await client.get_node("n1")).withdrawal_wait
        assert (await client.check_drain(["n1"])).waits
        await client.update_entry(health_port=0)
        assert await decide() == []
        assert not (await client.get_node("n1")).withdrawal_wait
        await made.write(Put(ENTRY_KEY, b"\xff"))  # damaged settings do not stop the decision
        assert await decide() == ["withdrawn", "entry"]
        daemon.streams.send_entry_config.assert_not_called()
