"""The commands about gossip's members show and change what the cluster's API says."""

from __future__ import annotations

import json

from dray.model import MemberState, ReachKind
from dray.views import GossipMember, MembersAnswer
from tests.contract.client.commands import dray
from tests.contract.client.rig import cluster, with_nodes
from tests.support.builders import node_id


async def test_members_lists_direct_and_gossiped_state() -> None:
    """Life, incarnation, seen, heard, contact, round trip and flaps have a column each."""
    async with cluster() as made:
        await with_nodes(made, 2)
        made.lead()
        relays = made.first.relays
        member = GossipMember(
            node_id(2), "n2", None, 1_700_000_001, 3, MemberState.STALLED, ReachKind.ACCEPTED, 4.25,
            MemberState.SUSPECT, node_id(1), 0.0125, 2, 7.0,
        )  # fmt: skip
        relays.scripts[node_id(1)] = [MembersAnswer((member,))]
        status, table = await dray(made, "node", "members", "n1")
        assert status == 0
        head, row = table.splitlines()
        assert head.split() == [
            "MEMBER", "STATE", "SEEN", "HEARD", "CONTACT", "RTT", "BOOT", "INC", "FLAPS",
        ]  # fmt: skip
        assert row.split() == [
            "n2", "stalled", "accepted", "suspect", "4.2", "s", "12.5", "ms",
            "1700000001", "3", "2",
        ]  # fmt: skip
        relays.scripts[node_id(1)] = [MembersAnswer((member,))]
        _, text = await dray(made, "node", "members", "n1", "--format", "json")
        (plain,) = json.loads(text)
        assert (plain["since_s"], plain["heard_from"]) == (7.0, node_id(1))


async def test_rotate_key_prints_the_current_and_accepted_keys() -> None:
    """`rotate-key` says with which key gossip seals now, and which ones nodes still accept."""
    async with cluster() as made:
        told = "gossip now encrypts with key 1; nodes still accept 0\n"
        assert await dray(made, "node", "rotate-key") == (0, told)


async def test_a_ready_node_is_removed_only_with_force() -> None:
    """`rm --force` ends a node that is ready; without it the answer says why not."""
    async with cluster() as made:
        await with_nodes(made, 2)
        made.lead()
        status, text = await dray(made, "node", "rm", "n1")
        assert status != 0
        assert "not down" in text
        assert await dray(made, "node", "rm", "n1", "--force") == (0, "node n1: removed\n")
        _, text = await dray(made, "node", "ls", "--format", "json")
        assert [each["name"] for each in json.loads(text)] == ["n2"]
