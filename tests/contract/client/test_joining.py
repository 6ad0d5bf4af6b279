"""What `dray join` does at a first contact."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from dray.access.authority import CertificateAuthority, generate_private_key
from dray.addresses import HostPort
from dray.client.joining import choose_scheduler, join_with_token
from dray.clock import SystemClock
from dray.errors import FailedPrecondition
from dray.host.layout import HostLayout
from dray.host.steps import SetupSteps
from dray.host.supervision.services import ForegroundServiceManager
from dray.model import ClusterRecord, NetworkEncryption
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import CLUSTER_KEY
from dray.scheduler.store.interface import Conflict, Put
from dray.views import TokenKind
from tests.contract.client.certificate_issuing import token_for, user
from tests.contract.client.deploy_keys import reload_trust
from tests.contract.client.rig import cluster, with_nodes
from tests.support.builders import CLUSTER_ID, an_id, node_id


async def test_a_host_with_a_wrong_clock_is_refused_until_it_is_set() -> None:
    """Its certificate and its logs would mislead; it joins with the same token once it is set."""
    authority = CertificateAuthority.new(SystemClock().unix_s())
    async with cluster(authority=authority) as made:
        async with made.client(tls=user(authority, "root")) as root:
            token = await token_for(root, authority, TokenKind.WORKER)
            reload_trust(made)
        made.clock.ahead_s = 3_000.0
        key = generate_private_key()
        with pytest.raises(FailedPrecondition, match="clock is 50 min behind the cluster's"):
            await join_with_token(
                made.first.address, token.text, node_id=node_id(1), node_name="n1", key=key
            )
        made.clock.ahead_s = 0.0
        found = await join_with_token(
            made.first.address, token.text, node_id=node_id(1), node_name="n1", key=key
        )
        assert found.reply.name == "n1"


async def test_a_join_with_another_clusters_id_is_refused_and_registers_no_node() -> None:
    """It says to which one it belongs, and leaves no entry in this one."""
    authority = CertificateAuthority.new(SystemClock().unix_s())
    async with (
        cluster(authority=authority) as made,
        made.client(tls=user(authority, "root")) as root,
    ):
        token = await token_for(root, authority, TokenKind.WORKER)
        reload_trust(made)
        host, own = made.first.address, {"node_id": node_id(1), "node_name": "n1"}
        with pytest.raises(FailedPrecondition, match="this is cluster"):
            await join_with_token(host, token.text, **own, cluster_id=an_id(99))
        assert (await root.list_nodes()).nodes == ()
        await join_with_token(host, token.text, **own, cluster_id=CLUSTER_ID)
        assert [each.record.name for each in (await root.list_nodes()).nodes] == ["n1"]


async def test_a_manager_that_does_not_respond_is_skipped() -> None:
    """If none responds, the join reports the failure of the first."""
    authority = CertificateAuthority.new(SystemClock().unix_s())
    closed = [HostPort("127.0.0.1", port) for port in (1, 2)]
    async with cluster(authority=authority) as made:
        async with made.client(tls=user(authority, "root")) as root:
            token = await token_for(root, authority, TokenKind.WORKER)
            reload_trust(made)
        running = made.first.address
        assert await choose_scheduler([*closed, running], token.text) == running
        assert await choose_scheduler(closed, token.text) == closed[0]


async def test_a_host_that_cannot_encrypt_can_join_an_unencrypted_cluster() -> None:
    """tests/integration/cli/test_leave.py has it refused by an encrypted one."""
    authority = CertificateAuthority.new(SystemClock().unix_s())
    async with (
        cluster(authority=authority) as made,
        made.client(tls=user(authority, "root")) as root,
    ):
        token = await token_for(root, authority, TokenKind.WORKER)
        reload_trust(made)
        own = {"node_id": node_id(1), "node_name": "n1"}
        await join_with_token(made.first.address, token.text, **own, cannot_encrypt=True)
        assert [node.record.name for node in (await root.list_nodes()).nodes] == ["n1"]


async def store_choice(made, allows_plain_text: bool | None) -> None:
    """Store what `dray init` of this or, with None, of an earlier release has stored."""
    record = ClusterRecord(CLUSTER_ID, allows_plain_text=allows_plain_text)
    await made.write(Put(CLUSTER_KEY, encode(record)))


@pytest.mark.parametrize("stored", [False, None])
@pytest.mark.parametrize("encrypt", [False, True])
async def test_a_second_node_joins_only_after_a_choice_about_encryption(stored, encrypt) -> None:
    """The refusal names both ways, and the first node can always return."""
    authority = CertificateAuthority.new(SystemClock().unix_s())
    async with (
        cluster(authority=authority) as made,
        made.client(tls=user(authority, "root")) as root,
    ):
        await store_choice(made, stored)
        token, key = await token_for(root, authority, TokenKind.WORKER), generate_private_key()
        reload_trust(made)

        async def join(number: int) -> None:
            own = {"node_id": node_id(number), "node_name": f"n{number}", "key": key}
            await join_with_token(made.first.address, token.text, **own)

        await join(1)
        with pytest.raises(FailedPrecondition, match="unencrypted") as refusal:
            await join(2)
        assert "network encrypt`" in refusal.value.hint
        assert "network encrypt --off`" in refusal.value.hint
        await join(1)
        if encrypt:
            encryption = NetworkEncryption(step=3, key_number=1, next_key_number=1)
            record = ClusterRecord(CLUSTER_ID, encryption=encryption, allows_plain_text=stored)
            await made.write(Put(CLUSTER_KEY, encode(record)))
        else:
            await root.set_network_encryption(encrypt=False)
        await join(2)
        assert len((await root.list_nodes()).nodes) == 2


async def test_an_earlier_releases_unencrypted_cluster_of_several_nodes_still_grows() -> None:
    """It has no stored choice, and has sent plain text already. It may also replace its nodes."""
    authority = CertificateAuthority.new(SystemClock().unix_s())
    async with (
        cluster(authority=authority) as made,
        made.client(tls=user(authority, "root")) as root,
    ):
        await store_choice(made, None)
        await with_nodes(made, 2)
        token = await token_for(root, authority, TokenKind.WORKER)
        reload_trust(made)
        await join_with_token(made.first.address, token.text, node_id=node_id(3), node_name="n3")
        for number in (2, 3):
            await root.remove_node(node_id(number), force=True)
        await join_with_token(made.first.address, token.text, node_id=node_id(4), node_name="n2")
        assert len((await root.list_nodes()).nodes) == 2


async def test_a_restored_clusters_first_manager_registers_beside_the_old_nodes(
    tmp_path: Path,
) -> None:
    """Its registry has the old machines, so the first manager's node joins like any other."""
    authority = CertificateAuthority.new(SystemClock().unix_s())
    steps = SetupSteps(
        HostLayout(tmp_path), ForegroundServiceManager(HostLayout(tmp_path)), pytest.fail
    )
    async with cluster(authority=authority) as made:
        await store_choice(made, False)
        admin = user(authority, "root")
        given = (made.first.address, "new", node_id(9), authority, admin)
        await steps.issue_first_node_certificate(*given)
        async with made.client(tls=admin) as root:
            assert (await root.list_nodes()).nodes == (), "it registers by itself"
            await with_nodes(made, 2)
            for _ in range(2):  # the second time it is known
                tls = await steps.issue_first_node_certificate(*given)
                names = {each.record.name for each in (await root.list_nodes()).nodes}
                assert names == {"n1", "n2", "new"}
        async with made.client(tls=tls) as own:
            assert (await own.get_node(node_id(9))).node is not None


async def test_concurrent_joins_get_distinct_subnets_without_store_conflicts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each would otherwise try the same subnet, and all but one would start again."""
    authority = CertificateAuthority.new(SystemClock().unix_s())
    async with (
        cluster(authority=authority) as made,
        made.client(tls=user(authority, "root")) as root,
    ):
        await store_choice(made, True)
        token = await token_for(root, authority, TokenKind.WORKER)
        reload_trust(made)
        commit, outcomes = made.first.store.commit, []

        async def commit_slowly(txn):
            await root.list_nodes()  # other joins arrive meanwhile
            outcomes.append(await commit(txn))
            return outcomes[-1]

        monkeypatch.setattr(made.first.store, "commit", commit_slowly)
        host = made.first.address
        await asyncio.gather(
            *(
                join_with_token(host, token.text, node_id=node_id(n), node_name=f"n{n}")
                for n in range(1, 9)
            )
        )
        assert len({node.record.subnet for node in (await root.list_nodes()).nodes}) == 8
        assert not [outcome for outcome in outcomes if isinstance(outcome, Conflict)]
