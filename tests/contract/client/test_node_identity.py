"""A token or a node's certificate gives no control over other nodes, labels or users."""

from __future__ import annotations

from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from dray.access.authority import (
    CertificateAuthority,
    create_csr,
    generate_private_key,
    private_key_to_pem,
)
from dray.access.identity import REMOVED_NODE_ERROR_KEY, Identity, IdentityKind
from dray.access.token import Token
from dray.client import Write
from dray.client.joining import join_with_token
from dray.cluster.node_messages import Hello
from dray.errors import InvalidRequest, PermissionDenied
from dray.model import Availability
from dray.scheduler.access.certificates import encrypt_ca
from dray.scheduler.nodes.core.admission import find_or_register
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import AuthorityRecord
from dray.scheduler.store.interface import Delete, Put
from dray.tls import Tls
from dray.views import Role, TokenKind, User
from tests.contract.client.certificate_issuing import NOW_S, shown_by, token_for, user
from tests.contract.client.rig import cluster, with_nodes
from tests.support.builders import a_task, an_info, node_id

CA = CertificateAuthority.new(NOW_S)


@asynccontextmanager
async def serve_two_nodes():
    """Yield a cluster with the nodes n1 and n2, and an admin's client."""
    async with cluster(authority=CA) as made:
        await with_nodes(made, 2)
        async with made.client(tls=user(CA, "root")) as root:
            yield made, root


def issue_node_certificate(number, authority=CA):
    """Return a node's credentials."""
    return shown_by(authority, Identity(IdentityKind.NODE, node_id(number)))


async def join(made, token, number, **options):
    """Join as a node, and return its credentials."""
    snapshot = made.first.mirror.snapshot
    made.first.certificates.apply_changes(snapshot.authority, snapshot.tokens)
    node = {"node_id": node_id(number), "node_name": f"n{number}"}
    return (await join_with_token(made.first.address, token.text, **node, **options)).tls


async def test_a_join_token_cannot_claim_the_id_of_an_existing_node():
    """Nor that of a removed one whose tasks are still assigned to it."""
    async with serve_two_nodes() as (made, root):
        token = await token_for(root, CA, TokenKind.WORKER)
        with pytest.raises(PermissionDenied, match="dray token --node n1"):
            await join(made, token, 1)
        await made.assign({2: [a_task(1)]})
        await root.remove_node("n2", force=True)
        with pytest.raises(PermissionDenied, match="dray leave"):
            await join(made, token, 2)


@pytest.mark.parametrize("evidence", ["record", "certificate"])
async def test_the_id_of_a_removed_node_is_not_registered_again(evidence):
    """Other nodes would ignore it. Earlier releases left no record, but it has a certificate."""
    async with serve_two_nodes() as (made, root):
        token = await token_for(root, CA, TokenKind.WORKER, uses_max=1)
        await root.remove_node("n2", force=True)
        previous = None
        if evidence == "certificate":
            await made.write(Delete(keys.removed_node_key(node_id(2))))
            await root.set_network_encryption(encrypt=False)  # nothing shows that it had two nodes
            previous = issue_node_certificate(2)
        with pytest.raises(PermissionDenied) as refusal:
            await join(made, token, 2, previous=previous)
        assert REMOVED_NODE_ERROR_KEY in refusal.value.context
        await join(made, token, 3)


async def test_a_node_rejoins_with_its_own_key_only():
    """Its certificate may have expired."""
    async with serve_two_nodes() as (made, root):
        token = await token_for(root, CA, TokenKind.WORKER)
        key, identity = generate_private_key(), Identity(IdentityKind.NODE, node_id(1))
        certificate = CA.issue_certificate(key.public_key(), identity, NOW_S - 100 * 86_400)
        expired = Tls(certificate, private_key_to_pem(key), CA.pem)
        for wrong in (
            issue_node_certificate(2),
            issue_node_certificate(1, token.derive_ca(NOW_S)),
            replace(expired, key=private_key_to_pem(generate_private_key())),
            replace(expired, cert=b"garbage"),
        ):
            with pytest.raises(PermissionDenied, match="does not have its key"):
                await join(made, token, 1, previous=wrong)
        async with made.client(tls=await join(made, token, 1, previous=expired)) as node:
            assert (await node.get_node(node_id(1))).node.record.name == "n1"


async def test_after_its_ca_was_retired_a_node_rejoins_with_its_latest_key():
    """Other certificates of that CA prove nothing, since it may have been stolen."""
    async with serve_two_nodes() as (made, _):
        first, key = issue_node_certificate(1), generate_private_key()
        async with made.client(tls=first) as node:
            renewed = await node.renew_certificate(create_csr(key))
        new_ca = CertificateAuthority.new(NOW_S)
        record = AuthorityRecord((encrypt_ca(new_ca, made.first.sealer, 0.0),), ())
        await made.write(Put(keys.CA_KEY, encode(record)))
        made.first.certificates.apply_changes(record, {})
        async with made.client(tls=user(new_ca, "root")) as root:
            token = await token_for(root, new_ca, TokenKind.WORKER)
        with pytest.raises(PermissionDenied):
            await join(made, token, 1, previous=first)
        latest = Tls(renewed.certificate, private_key_to_pem(key), CA.pem)
        assert (await join(made, token, 1, previous=latest)).ca == new_ca.pem


async def test_a_token_for_a_node_admits_that_node_once():
    """It replaces a lost key."""
    async with serve_two_nodes() as (made, root):
        token = await token_for(root, CA, TokenKind.WORKER, node="n1")
        for other in (2, 3):
            with pytest.raises(PermissionDenied, match="token is for another node"):
                await join(made, token, other)
        await join(made, token, 1)
        assert (await root.list_tokens()).tokens == ()


async def test_a_migration_token_gives_each_node_its_first_certificate_only():
    """The nodes of a cluster without a CA have no key yet."""
    async with serve_two_nodes() as (made, root):
        token = await token_for(root, CA, TokenKind.WORKER, is_for_migration=True)
        await join(made, token, 1)
        with pytest.raises(PermissionDenied):
            await join(made, token, 1)


async def test_an_operator_creates_tokens_for_new_workers_only():
    """Every other kind would give more rights than an operator has."""
    async with serve_two_nodes() as (made, root):
        await root.set_user(User("olga", Role.OPERATOR))
        certificate = Token.new(CA.key.public_key()).derive_ca(NOW_S).pem
        async with made.client(tls=user(CA, "olga")) as olga:
            for kind, options in (
                (TokenKind.MANAGER, {}),
                (TokenKind.USER, {"user": "root"}),
                (TokenKind.WORKER, {"node": "n1"}),
                (TokenKind.WORKER, {"is_for_migration": True}),
            ):
                with pytest.raises(PermissionDenied, match="only an admin"):
                    await olga.create_token(certificate, kind, **options)
            await olga.create_token(certificate, TokenKind.WORKER)


async def test_create_token_rejects_the_cas_or_a_users_certificate():
    """All users and nodes would count as its holders, and be locked out."""
    async with serve_two_nodes() as (_, root):
        for certificate in (CA.pem, user(CA, "root").cert):
            with pytest.raises(InvalidRequest):
                await root.create_token(certificate, TokenKind.WORKER)


async def test_a_dry_run_of_join_returns_no_credentials():
    """It does not use the token up."""
    async with serve_two_nodes() as (made, root):
        token = await token_for(root, CA, TokenKind.MANAGER, uses_max=1)
        async with made.client(tls=token.create_tls_credentials(NOW_S)) as client:
            csr = create_csr(generate_private_key())
            reply = await client.join(csr, Write(dry_run=True), node_id=node_id(3), node_name="n3")
        assert (reply.certificate, reply.manager_keys) == (b"", None)


async def test_a_node_may_only_drain_itself():
    """Any other change could attract tasks, and with them secrets."""
    async with serve_two_nodes() as (made, _), made.client(tls=issue_node_certificate(1)) as node:
        await node.update_node(node_id(1), availability=Availability.DRAIN)
        for change in (
            {"labels": {"db": "true"}},
            {"labels_removed": ["untrusted"], "availability": Availability.DRAIN},
            {"taints_removed": ["quarantine"]},
            {"availability": Availability.ACTIVE},
        ):
            with pytest.raises(PermissionDenied, match="only drain"):
                await node.update_node(node_id(1), **change)


async def test_the_settings_of_a_node_cannot_add_protected_labels():
    """A key is protected once a user has set or removed it on any node."""
    async with serve_two_nodes() as (made, root):

        def list_accepted_keys():
            labels = tuple((key, "1") for key in ("db", "gone", "pci.scope", "rack"))
            hello = Hello(replace(an_info(2), labels=labels))
            return list(
                dict(find_or_register(hello, made.first.mirror.snapshot, 0.0).record.labels)
            )

        await root.update_node("n1", labels={"db": "1"}, labels_removed=["gone"])
        assert list_accepted_keys() == ["pci.scope", "rack"]
        await root.update_cluster(protect_labels=["pci.*"], unprotect_labels=["db"])
        assert list_accepted_keys() == ["db", "rack"]
        for change in ({"protect_labels": ["a b"]}, {"unprotect_labels": ["pci.scope"]}):
            with pytest.raises(InvalidRequest):
                await root.update_cluster(**change)
        await root.update_node("n1", labels={f"key{number}": "" for number in range(255)})
        assert made.first.mirror.snapshot.cluster.protected_labels == ("*",)
