"""Every RPC between daemons, for every kind of certificate, before and after a node's removal."""

from __future__ import annotations

import re

from dray.access.identity import IdentityKind
from dray.access.token import Token
from dray.api.v1 import node_pb2, state_pb2
from dray.convert import to_proto
from dray.names import id_bytes
from dray.tls import client_channel
from dray.views import TokenKind
from dray.wire_versions import WIRE_MINOR
from tests.contract.client.raw_calls import send_request
from tests.integration.node.mtls_leader import secure
from tests.support.builders import CLUSTER_ID, an_id, an_info, node_id, task_id

RPCS = {
    rpc.name: rpc
    for service in node_pb2.DESCRIPTOR.services_by_name.values()
    for rpc in service.methods
}
CLUSTER, NODE = id_bytes(CLUSTER_ID), id_bytes(node_id(1))
HELLO = node_pb2.Hello(node=to_proto(an_info(1), state_pb2.NodeInfo), wire_minor=WIRE_MINOR)
# Each RPC's request in the name of n1; who may make it before, and after, n1 is removed.
TABLE = {
    "Session": (node_pb2.SessionRequest(cluster_id=CLUSTER, hello=HELLO), {"n1"}, set()),
    "Relay": (node_pb2.RelayRequest(hello=node_pb2.RelayHello(node_id=NODE)), {"n1"}, set()),
    "GetContent": (node_pb2.GetContentRequest(node_id=NODE), {"n1"}, set()),
    "CopyImage": (
        node_pb2.CopyImageRequest(node_id=NODE, task_id=id_bytes(task_id(1))),
        {"n1"},
        set(),
    ),
    "ReadMetrics": (
        node_pb2.ReadMetricsRequest(node_id=NODE, task_id=id_bytes(task_id(1))),
        {"n1"},
        set(),
    ),
    "ForwardWebhook": (node_pb2.ForwardWebhookRequest(node_id=NODE), {"n1"}, set()),
    "RenewGrants": (node_pb2.RenewGrantsRequest(cluster_id=CLUSTER, node_id=NODE), {"n1"}, set()),
    # It says only whether another host runs with the caller's own id.
    "CheckIdentity": (
        node_pb2.CheckIdentityRequest(cluster_id=CLUSTER, node_id=NODE),
        {"n1"},
        {"n1"},
    ),
    "CompareGenerations": (
        node_pb2.CompareGenerationsRequest(cluster_id=CLUSTER, address="127.0.0.1:7400"),
        {"scheduler"},
        {"scheduler"},
    ),
}
# These checks come after the caller was accepted.
LATER_REFUSALS = re.compile("this relay was not requested|is not connected with boot number")


async def find_allowed_callers(made, callers):
    """Return the callers that each RPC accepts."""
    allowed = {method: set() for method in TABLE}
    for name, tls in callers.items():
        async with client_channel(made.address, tls, has_own_connection=True) as channel:
            for method, (request, _, _) in TABLE.items():
                result = await send_request(channel, RPCS[method], request)
                is_refused = result.is_refused or "refused {" in result.text
                if not is_refused or LATER_REFUSALS.search(result.text):
                    allowed[method].add(name)
    return allowed


async def test_each_rpc_admits_only_its_listed_callers_before_and_after_node_removal():
    """Not even an admin may; a new RPC fails here until it is in the table."""
    assert TABLE.keys() == RPCS.keys()
    async with secure() as made, made.root() as root:
        token, now_s = Token.new(made.authority.key.public_key()), made.clock.unix_s()
        await root.create_token(token.derive_ca(now_s).pem, TokenKind.WORKER)
        key_ca = Token.new(made.authority.key.public_key()).derive_ca(now_s)
        key = (await root.create_deploy_key(key_ca.pem, "root")).key
        callers = {
            "n1": await made.join(node_id(1), "n1"),
            "n2": await made.join(node_id(2), "n2"),
            "admin": made.shown_by(IdentityKind.USER, "root"),
            "deploy key": made.shown_by(IdentityKind.DEPLOY_KEY, key.key_id),
            "join token": token.create_tls_credentials(now_s),
            "scheduler": made.shown_by(IdentityKind.SCHEDULER, an_id(9)),
        }
        before = await find_allowed_callers(made, callers)
        await root.remove_node("n1", force=True)
        after = await find_allowed_callers(made, callers)
    for method, (_, *expected) in TABLE.items():
        assert [before[method], after[method]] == expected, method
