"""The leader checks a floating address with scripted nodes, and reports what they confirm."""

from dataclasses import replace

import pytest

from dray.errors import AlreadyExists, FailedPrecondition, InvalidRequest, NotFound
from dray.model import NodeCondition
from dray.scheduler.features.ingress.entry.core import floating
from dray.views import (
    EntryDecision,
    EntryNode,
    FloatingAddress,
    FloatingProblem,
    FloatingReport,
    FloatingStatus,
)
from tests.contract.client.commands import run_command
from tests.contract.client.rig import cluster
from tests.contract.client.running_tasks import two_running
from tests.support.builders import node_id

ADDRESS = "2001:db8::a"
HOLDER, STANDBY = FloatingReport((ADDRESS,)), FloatingReport((), (ADDRESS,))
ELSEWHERE = [NotFound("it is on another network")]


async def add(made, client, addresses, first=(), second=()):
    """Add addresses while the two nodes give these responses."""
    made.first.relays.scripts = {node_id(1): list(first), node_id(2): list(second)}
    reply = await client.update_entry(added_addresses=list(map(FloatingAddress, addresses)))
    return [item.address for item in reply.settings.floating_addresses]


def observe(made, number, **changes):
    """Change a node's observation, and return the problems."""
    node = replace(made.observed.nodes[node_id(number)], **changes)
    made.observed = replace(made.observed, nodes={**made.observed.nodes, node_id(number): node})
    made.lead()
    symptoms = floating.list_floating_symptoms(made.first.mirror.snapshot, made.observed)
    return " ".join(symptom.problem.message for symptom in symptoms)


async def test_an_address_is_stored_only_if_it_is_unused_and_a_node_can_take_it():
    """A stored address is not probed again."""
    async with cluster() as made, made.client() as client:
        await two_running(made, client)
        for text in ("192.0.2.1/24", "::1", "2001:db8::1%a\n}", "224.0.0.1", "::ffff:192.0.2.1"):
            with pytest.raises(InvalidRequest):
                await add(made, client, [text])
        with pytest.raises(InvalidRequest, match="at most 8"):
            await add(made, client, [f"{ADDRESS}{digit}" for digit in range(9)])
        with pytest.raises(AlreadyExists, match="node n1"):
            await add(made, client, [made.observed.nodes[node_id(1)].info.advertise_address])
        with pytest.raises(AlreadyExists, match="n2"):
            await add(made, client, [ADDRESS], [], [AlreadyExists("it is in use")])
        with pytest.raises(FailedPrecondition, match="network of any"):
            await add(made, client, [ADDRESS], ELSEWHERE, ELSEWHERE)
        with pytest.raises(FailedPrecondition, match="n1, no keepalived"):
            await add(made, client, [ADDRESS], [FailedPrecondition("no keepalived")], ELSEWHERE)
        with pytest.raises(NotFound):
            await client.update_entry(removed_addresses=[ADDRESS])

        assert await add(made, client, [ADDRESS.upper()], ELSEWHERE) == [ADDRESS]
        assert await add(made, client, [ADDRESS], [AlreadyExists("it holds it")]) == [ADDRESS]


async def test_status_problems_and_withdrawals_follow_the_connected_nodes_reports():
    """The last node of a network has nothing to wait for."""
    async with cluster() as made, made.client() as client:
        await two_running(made, client)
        await add(made, client, [ADDRESS])
        assert "no connected node" in observe(made, 2, floating=STANDBY)
        assert not observe(made, 1, floating=HOLDER)
        assert floating.awaits_handover(node_id(1), made.observed, [node_id(2)])

        broken = FloatingReport(problems=(FloatingProblem(ADDRESS, "no keepalived"),))
        assert observe(made, 2, floating=broken) == "n2: no keepalived"
        assert not floating.awaits_handover(node_id(1), made.observed, [node_id(2)])
        assert "2 nodes" in observe(made, 2, floating=HOLDER)
        assert not observe(made, 1, condition=NodeCondition.DOWN)

        await client.update_entry(removed_addresses=[ADDRESS])
        assert (await client.get_ingress()).floating_addresses == (
            FloatingStatus(ADDRESS, ("n2",)),
        )
        observe(made, 2, floating=FloatingReport())
        assert not (await client.get_ingress()).floating_addresses


async def test_an_address_is_claimed_only_from_a_holder_that_is_withdrawn_and_cut_off():
    """One that has merely lost its stream is still an entry node."""
    async with cluster() as made, made.client() as client:
        await two_running(made, client)
        await add(made, client, [ADDRESS])

        def list_claims(*numbers):
            decision = EntryDecision(tuple(EntryNode(node_id(number)) for number in numbers))
            snapshot = replace(made.first.mirror.snapshot, entry_decision=decision)
            configs = floating.build_floating_configs(snapshot, made.observed)
            return configs[node_id(2)].claimed_addresses

        observe(made, 1, floating=HOLDER)
        observe(made, 2, floating=STANDBY)
        assert list_claims(1, 2) == list_claims(2) == ()
        observe(made, 1, condition=NodeCondition.UNREACHABLE)
        assert list_claims(1, 2) == ()
        observe(made, 1, condition=NodeCondition.DOWN)
        assert list_claims(2) == (ADDRESS,)


async def test_the_holder_is_unknown_without_a_leader():
    """It may well have the address."""
    async with cluster() as made, made.client() as client:
        await two_running(made, client)
        await add(made, client, [ADDRESS])
        made.lead_nobody()
        assert "its node is unknown" in (await run_command(made, "ingress", "status"))[1]
