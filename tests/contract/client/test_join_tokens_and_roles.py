"""Who may take part in a cluster that issues its own certificates, and who may do what."""

from __future__ import annotations

import grpc
import pytest
from cryptography import x509
from structlog.testing import capture_logs

from dray.access.authority import (
    CertificateAuthority,
    create_csr,
    generate_private_key,
    private_key_to_pem,
)
from dray.api.v1 import cluster_pb2
from dray.client import Write
from dray.errors import DrayError, ErrorCode, PermissionDenied, Unavailable
from dray.model import Availability
from dray.scheduler.access.core.permissions import RIGHTS_BY_ROLE, Right
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.events import desired_state_events
from dray.tls import client_channel
from dray.views import ImageFetch, Role, TokenKind, User
from tests.contract.client.certificate_issuing import NOW_S, joined, token_for, user
from tests.contract.client.rig import HASTY, PATIENT, cluster, project_of, with_nodes
from tests.support.builders import a_service, node_id
from tests.support.deadlines import HANG_TIMEOUT_S
from tests.support.rpcs import RIGHT_BY_RPC

METHODS = cluster_pb2.DESCRIPTOR.services_by_name["ClusterService"].methods


@pytest.fixture(name="authority", scope="module")
def _authority():
    return CertificateAuthority.new(NOW_S)


async def test_a_worker_token_gives_a_renewable_certificate_with_only_node_rights(authority):
    """A token lets machines in, as nodes and as nothing else."""
    async with (
        cluster(authority=authority) as made,
        made.client(tls=user(authority, "root")) as root,
    ):
        token = await token_for(root, authority, TokenKind.WORKER)
        reply, machine = await joined(made, token, node_id=node_id(1), node_name="n1")
        assert reply.name == "n1"
        assert reply.manager_keys is None
        async with made.client(tls=machine) as client:
            renewed = await client.renew_certificate(create_csr(generate_private_key()))
            assert renewed.certificate != reply.certificate
            with pytest.raises(PermissionDenied):
                await client.list_nodes()
            # `dray leave` drains and removes its own machine, and no other.
            await client.update_node(node_id(1), availability=Availability.DRAIN)
            with pytest.raises(PermissionDenied):
                await client.update_node("n1", availability=Availability.ACTIVE)
            with pytest.raises(PermissionDenied):
                await client.join(create_csr(generate_private_key()))
        with pytest.raises(DrayError) as taken:
            await joined(made, token, node_id=node_id(2), node_name="n1")
        assert taken.value.code is ErrorCode.ALREADY_EXISTS


async def test_a_joining_manager_gets_keys_that_etcd_never_holds_in_plain_text(authority):
    """They are in the reply, and nowhere in the store."""
    async with cluster(authority=authority) as made:
        forgotten = CertificateAuthority.new(NOW_S)
        endorsement = forgotten.cross_sign(authority.key.public_key(), NOW_S)
        made.first.shown_to_store = user(authority, "etcd").cert + endorsement
        async with made.client(tls=user(authority, "root")) as root:
            token = await token_for(root, authority, TokenKind.MANAGER)
        reply, _ = await joined(made, token, node_id=node_id(1), node_name="n1")
        keys = reply.manager_keys
        assert keys.secrets_key == made.first.sealer.keys
        assert keys.store_authority_key == private_key_to_pem(authority.key)
        assert keys.store_urls
        [named] = x509.load_pem_x509_certificates(keys.store_endorsements)
        assert named.subject == authority.certificate.subject
        for item in (await made.writer.list("/")).items:
            assert keys.secrets_key not in item.value
            assert b"PRIVATE KEY" not in item.value


async def test_a_login_token_works_once_and_removal_ends_access(authority):
    """Their token is good for one login; their certificate counts as long as they are a user."""
    async with (
        cluster(authority=authority) as made,
        made.client(tls=user(authority, "root")) as root,
    ):
        await root.set_user(User("eve", Role.VIEWER), Write(if_revision=0))
        token = await token_for(root, authority, TokenKind.USER, user="eve")
        reply, eve = await joined(made, token)
        assert reply.name == "eve"
        made.limits = HASTY
        with pytest.raises((PermissionDenied, Unavailable)):  # TLS may know it already
            await joined(made, token)
        made.limits = PATIENT
        async with made.client(tls=eve) as client:
            await client.list_nodes()
            assert [each.name for each in (await client.list_users()).users] == ["eve"]
            assert [each.name for each in (await root.list_users()).users] == ["eve", "root"]
            with pytest.raises(PermissionDenied):
                await client.rotate_gossip_key()
            await root.remove_user("eve")
            with pytest.raises(PermissionDenied):
                await client.list_nodes()
        with pytest.raises(DrayError) as last:
            await root.remove_user("root")
        assert last.value.code is ErrorCode.FAILED_PRECONDITION


async def test_a_deployer_changes_only_its_own_projects(authority):
    """The others are refused by name."""
    async with cluster(authority=authority) as made:
        async with made.client(tls=user(authority, "root")) as root:
            await root.set_user(User("dan", Role.DEPLOYER, ("shop*",)))
        async with made.client(tls=user(authority, "dan")) as dan:
            with pytest.raises(PermissionDenied):
                await dan.scale_services("bank", {"web": 1})
            with pytest.raises(DrayError) as allowed:
                await dan.scale_services("shop-test", {"web": 1})
            assert allowed.value.code is ErrorCode.NOT_FOUND
            with pytest.raises(PermissionDenied):  # it would pull with their credentials
                await anext(dan.fetch_image("n1", ImageFetch("web:1"), project="bank"))


async def test_a_call_forwarded_to_the_leader_has_the_original_users_rights(authority):
    """The leader believes another scheduler about who asks, and nobody else."""
    async with cluster(2, authority=authority) as made:
        await with_nodes(made, 1)
        async with made.client(tls=user(authority, "root")) as root:
            await root.set_user(User("eve", Role.VIEWER))
        async with made.client(made.schedulers[1], tls=user(authority, "eve")) as eve:
            assert [each.record.name for each in (await eve.list_nodes()).nodes] == ["n1"]
            request = cluster_pb2.RotateGossipKeyRequest()
            request.header.caller = "dray://user/root"
            with pytest.raises(PermissionDenied):
                await eve.rotate_gossip_key()
            assert await refused(made, user(authority, "eve"), "RotateGossipKey", request)


def lines_of(logged, name):
    """Return the methods that the log has of a user, with an address each."""
    lines = [each for each in logged if each["event"] == "call" and each.get("user") == name]
    assert all(each["peer"] for each in lines)
    return sorted(each["method"] for each in lines)


async def test_events_and_the_audit_log_name_the_user_who_made_a_write(authority):
    """The revision and the event name the user, and the log has one line a call."""
    with capture_logs() as logged:
        async with cluster(2, authority=authority) as made:
            await with_nodes(made, 2)
            before = made.first.mirror.snapshot
            async with made.client(tls=user(authority, "root")) as root:
                await root.set_user(User("dan", Role.DEPLOYER, ("shop",)))
                await root.update_node("n1", availability=Availability.DRAIN)
                await root.update_node("n2", labels={"zone": "a"})
            # The second scheduler passes on what only the leader can do.
            async with made.client(made.schedulers[1], tls=user(authority, "dan")) as dan:
                await dan.apply_project(project_of(a_service(), a_service("db")))
                dry = await dan.scale_services("shop", {"web": 3}, Write(dry_run=True))
                assert dry.services
                await dan.scale_services("shop", {"web": 3})
                kept = (await dan.list_revisions("shop", "web")).revisions
                assert [(each.revision, each.by) for each in kept] == [(2, "dan"), (1, "dan")]
                applied = made.schedulers[1].mirror.snapshot
            async with made.client(tls=user(authority, "root")) as root:
                await root.remove_project("shop")
                await root.remove_node("n2", force=True)
                removed = (await made.writer.get(keys.CLUSTER_KEY)).revision
                await made.first.mirror.wait_revision(removed)
            after = made.first.mirror.snapshot
            told = [*desired_state_events(before, applied), *desired_state_events(applied, after)]
            assert [(each.reason, each.by) for each in told] == [
                ("project created", "dan"),
                ("service created", "dan"),
                ("service created", "dan"),
                ("node drain", "root"),
                ("node changed", "root"),
                ("project removing", "root"),
                ("service removed", "root"),
                ("service removed", "root"),
                ("node removed", "root"),
            ]
    assert lines_of(logged, "dan") == [
        *("ApplyProject", "GetClusterInfo", "ListRevisions", "ScaleServices", "ScaleServices")
    ]
    (line,) = [each for each in logged if each.get("method") == "SetUser"]
    assert (line["user"], line["account"]) == ("root", "dan")


async def refused(made, tls, method, request=None):
    """Return whether a call ends with "permission denied"; what else is wrong with it is not."""
    described = METHODS_BY_NAME[method]
    first = request or getattr(cluster_pb2, f"{method}Request")()
    if "open" in described.input_type.fields_by_name:
        first.open.SetInParent()
    client_streams, server_streams = STREAMS.get(method, (False, False))
    channel = client_channel(made.first.address, tls, has_own_connection=True)
    make = getattr(
        channel,
        f"{'stream' if client_streams else 'unary'}_{'stream' if server_streams else 'unary'}",
    )
    call = make(
        f"/dray.api.v1.ClusterService/{method}",
        request_serializer=lambda message: message.SerializeToString(),
    )([first] if client_streams else first, timeout=HANG_TIMEOUT_S)
    try:
        if server_streams:
            async for _ in call:
                break
        else:
            await call
    except grpc.aio.AioRpcError as error:
        return error.code() is grpc.StatusCode.PERMISSION_DENIED
    finally:
        call.cancel()
        await channel.close()
    return False


METHODS_BY_NAME = {method.name: method for method in METHODS}
STREAMS = {
    method.name: (method.client_streaming, method.server_streaming)
    for method in cluster_pb2.DESCRIPTOR.services_by_name["ClusterService"].methods
}


def test_every_rpc_has_a_declared_right():
    """A call that is missing would be for admins alone."""
    assert set(RIGHT_BY_RPC) == set(METHODS_BY_NAME)


@pytest.mark.slow
@pytest.mark.parametrize("role", list(Role), ids=lambda role: role.name.lower())
async def test_each_role_is_denied_the_rpcs_it_has_no_right_to_and_all_calls_are_logged(
    authority, role
):
    """Each call over the wire, with each role; a deployer names no project here.

    The log has one line of each, refused or not.
    """
    with capture_logs() as logged:
        await check_calls(authority, role)
    assert lines_of(logged, "somebody") == sorted(METHODS_BY_NAME)


async def check_calls(authority, role):
    """Make every call as a user of a role."""
    async with cluster(authority=authority) as made:
        projects = ("shop",) if role.is_project_scoped else ()
        async with made.client(tls=user(authority, "root")) as root:
            await root.set_user(User("somebody", role, projects))
        tls = user(authority, "somebody")
        found = {method for method in sorted(METHODS_BY_NAME) if await refused(made, tls, method)}
        expected = {
            method for method, right in RIGHT_BY_RPC.items() if right not in RIGHTS_BY_ROLE[role]
        }
        if role.is_project_scoped:
            expected |= {each for each, right in RIGHT_BY_RPC.items() if right is Right.DEPLOY}
            expected -= {"ApplyCompose", "LoadImage", "FetchImage", "InspectImages"}
        if role is Role.TENANT:  # it must name a project; the other image calls fail as empty first
            expected.add("InspectImages")
        expected.add("GetWebSession")  # a certificate is no session of the dashboard
        expected.add("IssueNodeLogin")  # only a node gets one
        assert found == expected
