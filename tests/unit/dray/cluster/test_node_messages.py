"""The messages of a node's stream: what one end sends is what the other reads."""

from __future__ import annotations

from typing import Any

import pytest

from dray.addresses import HostPort
from dray.api.v1 import node_pb2, state_pb2
from dray.cluster.node_messages import (
    AssignmentPush,
    AssignmentResult,
    AssignmentUnchanged,
    AttemptReports,
    Down,
    EncryptionReport,
    EvidenceReport,
    FaultReport,
    Goodbye,
    GoodbyeKind,
    GrantReply,
    GrantRequest,
    Hello,
    IngressCertificate,
    IngressConfig,
    IngressReport,
    IngressTarget,
    KeptVolumeReport,
    LayerDatabase,
    LayerReport,
    LoadedRoutes,
    NodeConfig,
    NodeVolume,
    NotLeader,
    OrphanReport,
    Ping,
    Pong,
    Refused,
    RefusedReason,
    Rejoin,
    ReleaseVolumes,
    RemoveOrphans,
    RemoveVolumes,
    RequestReport,
    Resync,
    SpecPush,
    TaskLayer,
    Up,
    UsageReport,
    VolumeReport,
    Welcome,
)
from dray.cluster.port_reports import PortRefusal, PortReport, ServicePorts
from dray.cluster.relay_messages import MembersQuery, OpenRelay
from dray.cluster.upgrades import UpgradeOrder, UpgradeReport, UpgradeStep
from dray.convert.node_messages import LEADER_TO_NODE_CONVERTER, NODE_TO_LEADER_CONVERTER
from dray.errors import InvalidRequest
from dray.model import (
    Assignment,
    ClusterRecord,
    IngressRoute,
    RouteRequests,
    ServiceKey,
    StoreRevision,
)
from dray.names import SchedulerId, id_bytes
from dray.views import EntryConfig, EntryReport, FloatingReport, Orphan
from tests.support.builders import (
    CLUSTER_ID,
    EPOCH,
    a_node,
    a_task,
    an_id,
    an_info,
    node_id,
    task_id,
)

REVISION = StoreRevision(9)
UPS: dict[str, Up] = {
    "hello": Hello(an_info(1), epoch=EPOCH),
    "attempts": AttemptReports(True, (), (task_id(1),), sent_unix_s=7.5),
    "usage": UsageReport(True),
    "faults": FaultReport(),
    "evidence": EvidenceReport(True),
    "pong": Pong(4),
    "goodbye": Goodbye(GoodbyeKind.SHUTDOWN, 5.0),
    "assignment_result": AssignmentResult(EPOCH, REVISION, False, "no"),
    "orphans": OrphanReport((Orphan(task_id(1)),)),
    "volumes": VolumeReport(False, (NodeVolume("shop", "data", "shop_data"),), ("x",)),
    "layers": LayerReport((TaskLayer(task_id(1), (LayerDatabase("/a.db", "SQLite", True),)),)),
    "entry": EntryReport(True, 8404, True),
    "floating": FloatingReport(("192.0.2.9",)),
    "kept_volumes": KeptVolumeReport((NodeVolume("shop", "data", "shop_data"),)),
    "ingress": IngressReport((LoadedRoutes(ServiceKey("shop", "web"), b"digest"),), "no"),
    "ports": PortReport(
        (ServicePorts(ServiceKey("shop", "web"), b"digest", (PortRefusal("80/tcp", "no"),)),),
        ("80/tcp",),
    ),
    "grant_request": GrantRequest(3, is_complete=True),
    "encryption": EncryptionReport(2, "no wg", "blocked"),
    "upgrade": UpgradeReport("0.1.0", UpgradeOrder("1", UpgradeStep.STAGE, "0.2.0"), True),
    "requests": RequestReport(
        (RouteRequests(ServiceKey("shop", "web"), "https://a.test", task_id(1), 2, 1, (1, 1)),)
    ),
}
DOWNS: dict[str, Down] = {
    "welcome": Welcome(ClusterRecord(CLUSTER_ID), NodeConfig(a_node()), SchedulerId(an_id(1)), "1"),
    "not_leader": NotLeader(),
    "refused": Refused(RefusedReason.CLONE, "why", 3.0),
    "assignment": AssignmentPush(Assignment(CLUSTER_ID, node_id(1), EPOCH, REVISION, (a_task(1),))),
    "assignment_unchanged": AssignmentUnchanged(b"digest"),
    "specs": SpecPush(),
    "ping": Ping(7),
    "config": NodeConfig(a_node(), removed_nodes=(node_id(9),)),
    "open_relay": OpenRelay(b"r" * 16, members=MembersQuery()),
    "resync": Resync("why"),
    "remove_orphans": RemoveOrphans((task_id(1),)),
    "remove_volumes": RemoveVolumes("shop", ("shop_data",)),
    "release_volumes": ReleaseVolumes(("shop_data",)),
    "entry": EntryConfig(True, True, 8404),
    "ingress": IngressConfig(
        (IngressTarget(ServiceKey("shop", "web"), "", IngressRoute("a.test", 80)),),
        (IngressCertificate(b"chain", b"key"),),
        is_served=True,
    ),
    "grants": GrantReply(3),
    "upgrade": UpgradeOrder("1", UpgradeStep.ETCD, "0.2.0", etcd_version="3.6.9"),
    "rejoin": Rejoin(HostPort("192.0.2.1", 7400), "DRAY-1-TOKEN", is_manager=True),
}


@pytest.mark.parametrize(
    ("oneof", "message_type", "samples"),
    [
        (NODE_TO_LEADER_CONVERTER, node_pb2.SessionRequest, UPS),
        (LEADER_TO_NODE_CONVERTER, node_pb2.SessionResponse, DOWNS),
    ],
)
def test_every_node_message_round_trips(
    oneof: Any, message_type: Any, samples: dict[str, Any]
) -> None:
    """In the field of its name, beside the cluster id."""
    fields = message_type.DESCRIPTOR.oneofs_by_name["message"].fields
    assert set(samples) == {field.name for field in fields}
    for kind, message in samples.items():
        sent = oneof.to_proto(message, cluster_id=id_bytes(CLUSTER_ID))
        assert sent.WhichOneof("message") == kind
        received = message_type.FromString(sent.SerializeToString())
        assert received.cluster_id == id_bytes(CLUSTER_ID)
        assert oneof.from_proto(received) == message


def test_an_unknown_message_kind_decodes_to_none() -> None:
    """None: its reader goes on."""
    assert NODE_TO_LEADER_CONVERTER.from_proto(node_pb2.SessionRequest()) is None
    assert LEADER_TO_NODE_CONVERTER.from_proto(node_pb2.SessionResponse()) is None


TASK = id_bytes(task_id(1))


@pytest.mark.parametrize(
    ("message", "named"),
    [
        ({"attempts": node_pb2.AttemptReports(forgotten_tasks=[b"short"])}, "an id has 16 bytes"),
        (
            {"attempts": node_pb2.AttemptReports(forgotten_tasks=[TASK] * 10_001)},
            "attempts.forgotten_tasks: has 10001 items",
        ),
        (
            {"evidence": node_pb2.EvidenceReport(evidence=[state_pb2.WitnessEvidence()])},
            r"evidence\[0\]",
        ),
        ({"goodbye": node_pb2.Goodbye()}, "goodbye.kind"),
        ({"hello": node_pb2.Hello()}, "hello.node"),
    ],
)
def test_malformed_messages_are_refused_with_the_path_of_the_field(
    message: dict[str, Any], named: str
) -> None:
    """The sender reads which field was wrong."""
    with pytest.raises(InvalidRequest, match=named):
        NODE_TO_LEADER_CONVERTER.from_proto(node_pb2.SessionRequest(**message))
