"""A cluster's authority is replaced with everything running."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from dray.access.authority import CertificateAuthority
from dray.access.certificate_info import read_ca_ids, read_issuer_id
from dray.clock import SystemClock
from dray.errors import DrayError, FailedPrecondition, Unavailable
from dray.names import SchedulerId
from dray.scheduler.access.certificates import CertificateIssuer
from dray.views import TokenKind
from tests.contract.client.certificate_issuing import (
    joined,
    renewed,
    signing,
    token_for,
    trusted_alone,
    user,
)
from tests.contract.client.rig import DEADLINE_S, HASTY, cluster, ready
from tests.support.builders import a_node, node_id

CALLS = 12


@pytest.fixture(name="authority", scope="module")
def _authority():
    return CertificateAuthority.new(SystemClock().unix_s())


def shown_with(made, identity, authority_id):
    """Let a node be connected with a certificate of an authority."""
    found = ready(a_node(identity))
    assert found.info is not None
    info = replace(found.info, authority_id=authority_id)
    nodes = {**made.observed.nodes, node_id(identity): replace(found, info=info)}
    made.observed = replace(made.observed, nodes=nodes)
    made.lead()


@pytest.mark.slow
async def test_a_ca_rotation_interrupts_no_calls(authority):
    """Calls on old and new connections go on all the time, at a leader and at another scheduler."""
    async with cluster(2, authority=authority) as made:
        made.lead()
        root = user(authority, "root")
        calls = {"old": 0, "new": 0}

        async def keep_calling(client):
            while True:
                await client.list_nodes()
                calls["old"] += 1

        async def keep_connecting(scheduler):
            while True:
                async with made.client(scheduler, tls=root) as client:
                    await client.list_nodes()
                calls["new"] += 1

        async def more_calls():
            before = dict(calls)
            while min(calls[each] - before[each] for each in calls) < CALLS:
                for task in tasks:
                    assert not task.done(), task.exception()
                await asyncio.sleep(0.01)

        async with made.client(made.schedulers[1], tls=root) as client:
            loops = [keep_calling(client), *map(keep_connecting, made.schedulers)]
            tasks = [asyncio.create_task(each) for each in loops]
            try:
                async with asyncio.timeout(DEADLINE_S):
                    await more_calls()
                    reply = await client.replace_authority()
                    assert [each.is_signing for each in reply.authorities] == [False, True]
                    await more_calls()
                    new = await signing(made)
                    await more_calls()
                    fresh = await renewed(client)
                    assert read_issuer_id(fresh.cert) == new
                    root = fresh
                    await more_calls()
            finally:
                for task in tasks:
                    task.cancel()
                await asyncio.wait(tasks)


async def test_the_old_ca_retires_only_when_no_node_needs_it(authority):
    """Until then it is refused with their names; after it, old certificates are."""
    async with cluster(2, authority=authority) as made:
        await made.register(a_node(1), a_node(2))
        old, root = read_ca_ids(authority.pem)[0], user(authority, "root")
        shown_with(made, 1, old)
        async with made.client(made.schedulers[1], tls=root) as client:
            assert (await client.get_authority()).nodes == ()
            await client.replace_authority()
            new = await signing(made)
            shown_with(made, 1, new)
            assert (await client.get_authority()).nodes == ("n2",)
            with pytest.raises(FailedPrecondition, match="n2"):
                await client.retire_authorities()
            shown_with(made, 2, new)
            fresh = await renewed(client)
            assert [each.is_signing for each in (await client.get_authority()).authorities] == [
                True,
                False,
            ]
            reply = await client.retire_authorities()
            assert [each.authority_id for each in reply.authorities] == [new]
            assert reply.nodes == ()
        await trusted_alone(made)
        async with made.client(tls=fresh) as client:
            await client.list_nodes()
            assert read_issuer_id((await renewed(client)).cert) == new
        made.limits = HASTY
        async with made.client(tls=root) as client:
            with pytest.raises(DrayError):
                await client.list_nodes()


async def test_tokens_work_until_their_ca_retires(authority):
    """One made before and one made after a replacement let in; the older one ends with its key."""
    async with cluster(authority=authority) as made:
        made.lead()
        async with made.client(tls=user(authority, "root")) as root:
            await root.set_network_encryption(encrypt=False)  # or no second node may join
            before = await token_for(root, authority, TokenKind.WORKER)
            for _ in range(2):
                await root.replace_authority()
                await signing(made)
            issued = made.first.certificates
            assert issued is not None
            signer = issued.signing_ca
            after = await token_for(root, signer, TokenKind.WORKER)
            for number, token in enumerate((before, after), start=1):
                _, tls = await joined(made, token, node_id=node_id(number), node_name=f"n{number}")
                assert len(read_ca_ids(tls.ca)) == 3
                async with made.client(tls=tls) as client:
                    await renewed(client)
            left = await root.get_authority()
            assert len(left.tokens) == 1
            reply = await root.retire_authorities(force=True)
            assert reply.tokens == left.tokens
            assert reply.nodes == ("n1", "n2")
        await trusted_alone(made)
        await joined(made, after, node_id=node_id(3), node_name="n3")
        made.limits = HASTY
        with pytest.raises(Unavailable):
            await joined(made, before, node_id=node_id(4), node_name="n4")


async def test_get_authority_lists_users_with_an_old_ca_certificate_until_they_renew(authority):
    """By when they last got one; whoever never logged in needs nothing."""
    async with cluster(authority=authority) as made:
        made.lead()
        async with made.client(tls=user(authority, "root")) as root:
            await renewed(root)
            await root.replace_authority()
            await signing(made)
            assert (await root.get_authority()).users == ("root",)
            with pytest.raises(FailedPrecondition, match="lock yourself out"):
                await root.retire_authorities(force=True)
            await renewed(root)
            async with asyncio.timeout(DEADLINE_S):
                while (await root.get_authority()).users:
                    await asyncio.sleep(0.01)


async def test_an_issuer_started_after_a_rotation_uses_the_new_ca_and_trusts_both(authority):
    """It reads the authorities when it starts, and its first certificate is trusted by all."""
    async with cluster(authority=authority) as made:
        made.lead()
        async with made.client(tls=user(authority, "root")) as root:
            await root.replace_authority()
            new = await signing(made)
        stored = made.first.mirror.snapshot.authority
        assert stored is not None
        late = CertificateIssuer(SchedulerId("late"), made.first.sealer, made.clock.unix_s, stored)
        assert read_issuer_id(late.server_tls().cert) == new
        assert read_ca_ids(late.trust_bundle) == (new, read_ca_ids(authority.pem)[0])


async def test_rotation_is_refused_without_a_cluster_ca():
    """A cluster whose certificates are the operator's says so."""
    async with cluster() as made, made.client() as client:
        with pytest.raises(FailedPrecondition, match="issues no certificates"):
            await client.get_authority()
        with pytest.raises(FailedPrecondition, match="issues no certificates"):
            await client.replace_authority()
