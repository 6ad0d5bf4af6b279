"""Gossip, DNS and nftables carry the largest services that the scheduler accepts."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cluster import port_ranges
from dray.cluster.port_ranges import expand_ports, normalize_ports
from dray.cluster.port_reports import digest_ports
from dray.compose.checks import network_limits
from dray.errors import AlreadyExists, InvalidRequest, ResourceExhausted
from dray.model import (
    FACTS_BYTES_MAX,
    Assignment,
    AttemptState,
    Confinement,
    MemberService,
    NetworkAttachment,
    NetworkSpec,
    PortProtocol,
    ProjectParts,
    ProjectSpec,
    PublishedPort,
    PublishMode,
    ServiceAddress,
    ServiceKey,
    SlotKey,
)
from dray.names import DNS_LABEL_LENGTH_MAX
from dray.node.agent.core.assignment import AssignedTasks
from dray.node.agent.core.published_endpoints import build_service_facts
from dray.node.agent.core.task import TaskState
from dray.node.core.gossiped_ports import unpack_ports
from dray.node.gossip.core.facts import packing
from dray.node.gossip.core.wire.messages import FACT_NAME_BYTES_MAX
from dray.node.network.core.table.load_balancing import build_service_entries, ingress_mode_ports
from dray.node.network.linux.port_claims import CLAIMS_MAX
from dray.scheduler.access.core.policy.values import judge_port
from dray.scheduler.commands.core.rules.checks import check_project, check_replica_capacity
from dray.scheduler.commands.core.rules.published_ports import assign_published_ports
from dray.scheduler.planning.placement.conditions import host_ports_fit_on_one_node
from dray.scheduler.planning.placement.node import host_ports
from tests.support.builders import a_node, a_record, a_service, a_snapshot, a_task
from tests.support.clusters.dns import WEB, World, an_asker
from tests.support.clusters.node_agent import CLUSTER, EPOCH, NODE
from tests.unit.node.network.builders import LAYOUT, VIP

ONE_NODE = a_snapshot(nodes=[a_node(1)])
TASKS_MAX = ONE_NODE.cluster.limits.tasks_per_node_max


def a_range(first, count, *, shift=0, **options):
    """Return a range as one entry."""
    end = first + count - 1 if count > 1 else 0
    return PublishedPort(first, first + shift, target_end=end, **options)


def a_project(*, ports=(), networks=("shop_default",), aliases=(), replicas=1):
    """Return a project of one service, which has a host name."""
    service = a_service(ports=tuple(ports), replicas=replicas)
    task = replace(
        service.task,
        networks=tuple(NetworkAttachment(name, aliases=tuple(aliases)) for name in networks),
        container=replace(service.task.container, hostname="host"),
    )
    specs = tuple(NetworkSpec(name, name) for name in networks)
    return ProjectSpec("shop", (replace(service, task=task),), networks=specs)


def is_accepted(project):
    """Return whether the scheduler accepts a project."""
    try:
        check_project(project)
        check_replica_capacity(ONE_NODE, "shop", project.services, project.networks)
    except InvalidRequest:
        return False
    return True


def encode_on_node(project, count):
    """Return the fact of a node with tasks of two leaders, with IPv6 and with all marks."""
    entry = replace(a_record(project.services[0]).spec_entry, confinement=Confinement())
    tasks = [a_task(n, SlotKey("shop", "web", n)) for n in range(1, count + 1)]
    tasks[0] = replace(tasks[0], epoch=replace(EPOCH, create_revision=2**40))
    states = [
        TaskState(
            task.task_id,
            task.slot,
            state=AttemptState.RUNNING,
            container_id="c",
            address=f"10.192.{4 + n // 256}.{n % 256}",
            address6=f"fd00::{n}",
        )
        for n, task in enumerate(tasks, 1)
    ]
    parts = ProjectParts(
        "shop",
        project.networks,
        service_addresses=(ServiceAddress("web", VIP),),
        member_services=(MemberService("web", "set", 2),),
    )
    assignment = Assignment(CLUSTER, NODE, EPOCH, 1, tuple(tasks), (entry,))
    facts = build_service_facts(AssignedTasks(assignment, {"shop": parts}), states, "")
    return packing.encode_service_facts(facts[WEB])


PROJECT_BY_SIZE = {
    "separate ports": lambda n: a_project(ports=[a_range(2 * i + 1, 1) for i in range(n)]),
    "named ports": lambda n: a_project(
        ports=[a_range(i + 1, 1, name=f"{i:0200}") for i in range(n)]
    ),
    "port name": lambda n: a_project(ports=[a_range(80, 1, name="é" * n)]),
    "range": lambda n: a_project(ports=[a_range(1, 100 * n)]),
    "shifted range": lambda n: a_project(ports=[a_range(1, 16 * n, shift=1)]),
    "long ranges": lambda n: a_project(ports=[a_range(1 + 400 * i, 300) for i in range(n)]),
    "networks": lambda n: a_project(networks=[f"n{i}" for i in range(n)]),
    "network name": lambda n: a_project(networks=["n" * n]),
    "aliases": lambda n: a_project(aliases=[f"a{i}" for i in range(n)]),
    "long aliases": lambda n: a_project(aliases=[f"a{i:062}" for i in range(n)]),
    "replicas": lambda n: a_project(replicas=n),
    "replicas with aliases": lambda n: a_project(
        replicas=n, aliases=[f"a{i:062}" for i in range(60)]
    ),
}


@pytest.mark.parametrize("dimension", PROJECT_BY_SIZE)
def test_the_largest_accepted_service_fits_gossip_dns_and_nftables(dimension):
    """Also with the additional task of an update."""
    make, accepted, refused = PROJECT_BY_SIZE[dimension], 1, 1_024
    while refused - accepted > 1:
        size = (accepted + refused) // 2
        accepted, refused = (size, refused) if is_accepted(make(size)) else (accepted, size)
    assert 16 < accepted < 1_000
    project, world = make(accepted), World()
    (service,) = project.services
    count = min(service.mode.replicas + 1, TASKS_MAX)
    value = encode_on_node(project, count)
    assert isinstance(value, bytes)
    world.merge("b", WEB, value)
    for attachment in service.task.networks:
        client = an_asker("shop", attachment.network)
        assert len(world.addresses("tasks.web", client)) == count
        assert all(world.addresses(name, client) == [VIP] for name in ("web", *attachment.aliases))
    facts = world.view().service(WEB)
    assert digest_ports(unpack_ports(facts.published)) == digest_ports(service.ports)
    ports = ingress_mode_ports(facts)
    assert sum(port.count for port in ports) == sum(port.count for port in service.ports)
    assert sum(port.count == 1 for port in ports) <= CLAIMS_MAX
    built = build_service_entries(facts, world.view().endpoints(WEB), ports, LAYOUT)
    assert len(built.backend_order) == count
    assert sum(entry.set_name in ("pubs", "ranges") for entry in built.entries) == len(ports)


def test_validation_limits_match_the_gossip_size_limits():
    """A node that is full of small services can publish them all."""
    assert port_ranges.INGRESS_ENTRIES_MAX == packing.PUBLISHED_PORTS_MAX
    assert network_limits.RECORD_BYTES_MAX == packing.FACT_VALUE_BYTES_MAX
    assert TASKS_MAX <= packing.ENDPOINTS_PER_FACT_MAX
    longest = ServiceKey("p" * DNS_LABEL_LENGTH_MAX, "s" * DNS_LABEL_LENGTH_MAX)
    assert len(packing.service_fact_name(longest)) <= FACT_NAME_BYTES_MAX
    size_bytes = len(packing.service_fact_name(WEB)) + len(encode_on_node(a_project(), 1))
    assert TASKS_MAX * size_bytes < FACTS_BYTES_MAX


@pytest.mark.parametrize(
    "port",
    [
        PublishedPort(0, 80),
        PublishedPort(80, 65_536),
        PublishedPort(80, 0, target_end=400),
        PublishedPort(80, 80, target_end=79),
        PublishedPort(80, 80, target_end=2**31 - 1),
        PublishedPort(80, 80, protocol=PortProtocol.SCTP),
        a_range(1_000, 300, host_ip="localhost"),
    ],
)
def test_a_port_that_no_node_can_publish_is_refused(port):
    """Callers of the API bypass the Compose loader."""
    assert not is_accepted(a_project(ports=[port]))


@pytest.mark.parametrize(("mode", "count"), [(PublishMode.INGRESS, 256), (PublishMode.HOST, 4_096)])
def test_single_ports_merge_into_a_range_only_beyond_the_legacy_limit(mode, count):
    """So the next deployment of the same file replaces nothing."""
    longer = a_range(1, count + 1, mode=mode)
    single = tuple(expand_ports([longer]))
    assert normalize_ports(single[:-1]) == single[:-1]
    assert normalize_ports(single) == (longer,)


@pytest.mark.parametrize("mode", PublishMode)
@pytest.mark.parametrize(("first", "count"), [(20_000, 1), (5_001, 5_000), (15_000, 9_000)])
def test_a_port_inside_a_published_range_conflicts_with_it(mode, first, count):
    """In one file, between projects, and on one node."""
    media = a_service("media", ports=(a_range(10_000, 10_001),))
    other = a_service(ports=(a_range(first, count, mode=mode),))
    assert not is_accepted(ProjectSpec("shop", (media, other)))
    with pytest.raises(AlreadyExists):
        assign_published_ports(a_snapshot([a_record(media)]), "blog", [other])
    ports = tuple(replace(port, mode=PublishMode.HOST) for port in media.ports + other.ports)
    uses = host_ports(a_service(ports=ports))
    assert [host_ports_fit_on_one_node(some) for some in (uses[:1], uses)] == [True, False]


def test_an_auto_assigned_port_skips_published_ranges():
    """It is the first one after them."""
    snapshot = a_snapshot([a_record(a_service(ports=(a_range(29_000, 2_000),)))])
    (service,) = assign_published_ports(snapshot, "blog", [a_service(ports=(PublishedPort(80),))])
    assert service.ports[0].published == 31_000


def test_the_cluster_wide_port_limit_counts_single_ports_but_not_long_ranges():
    """A long range does not count."""
    snapshot = a_snapshot([a_record(a_service(ports=(a_range(1, CLAIMS_MAX, shift=1),)))])
    assign_published_ports(snapshot, "blog", [a_service(ports=(a_range(9_000, 300),))])
    with pytest.raises(ResourceExhausted, match="4097 published ports"):
        assign_published_ports(snapshot, "blog", [a_service(ports=(a_range(9_000, 1),))])


def test_a_tenants_range_over_a_daemons_port_needs_permission():
    """Its first port is harmless."""
    assert list(judge_port(a_range(7_000, 1_000), "shop")) == ["port=7000-7999"]
