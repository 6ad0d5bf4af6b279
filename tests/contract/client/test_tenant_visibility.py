"""Two tenants on one cluster: no call shows or changes anything of the other."""

from __future__ import annotations

from contextlib import asynccontextmanager
from dataclasses import replace

import grpc
import pytest

from dray.access.authority import CertificateAuthority
from dray.access.identity import IdentityKind
from dray.clock import SystemClock
from dray.errors import PermissionDenied
from dray.images import project_image_name
from dray.model import (
    Event,
    EventKind,
    EventLevel,
    Fault,
    FaultKind,
    IngressRoute,
    ServiceExtensions,
    ServiceMode,
    ServiceModeKind,
)
from dray.names import id_bytes
from dray.tls import client_channel
from dray.views import DnsQuery, Orphan, Role, StorageAnswer, StoredImage, StoredVolume, User
from tests.builders import a_service, a_slot, a_task, node_id, task_id
from tests.contract.client.raw_calls import RPCS, build_request, send_request
from tests.contract.client.rig import cluster, events, project_of, running, with_nodes
from tests.contract.client.test_for_tasks import shown_by

PROJECTS = ("shop", "bank")  # each has a tenant "NAME-team", and its name in all that it owns
IMAGES = tuple(project_image_name(name, f"{name}:1") for name in PROJECTS)
TASK_NUMBERS = {"bank": 2, "shop": 1}
PAIRS = [PROJECTS, PROJECTS[::-1]]
# Their responses have something of every project for an admin.
LISTING_RPCS = {
    *("GetIngress", "GetNode", "ListEvents", "ListJobs", "ListProjects", "ListServices"),
    *("ListRisks", "ListStorage", "ListTasks", "ListUsers", "Watch"),
}


def build_project(name):
    """Return a project with a route and a job."""
    routed = ServiceExtensions(ingress=(IngressRoute(f"{name}.test", 80),))
    return project_of(
        a_service(image=f"{name}:1", dray=routed),
        a_service("job", image=f"{name}:1", mode=ServiceMode(ServiceModeKind.REPLICATED_JOB, 1)),
        name=name,
    )


async def report_node_state(made):
    """Let n1 run, store and complain about something of each project."""
    tasks = [a_task(number, a_slot(project=name)) for name, number in TASK_NUMBERS.items()]
    await made.assign({1: tasks})
    made.report(*map(running, tasks))
    faults = tuple(
        Fault(FaultKind.NETWORK_BROKEN, 1.0, f"{own}/web is not published here: {other}/web has it")
        for own, other in PAIRS
    )
    node = replace(made.observed.nodes[node_id(1)], faults=faults)
    made.observed = replace(made.observed, nodes={node_id(1): node})
    made.lead(
        orphans={node_id(1): tuple(Orphan(task_id(9), a_slot(project=name)) for name in PROJECTS)},
        problems=tuple(f"project {name} cannot be planned" for name in PROJECTS),
        planning_notes={f"{own}/job": f"{other}/web has its address" for own, other in PAIRS},
    )
    made.first.relays.scripts[node_id(1)] = [
        StorageAnswer(
            (StoredImage("sha256:1", (*IMAGES, "shop:1")), StoredImage("sha256:2", ("host:1",))),
            tuple(StoredVolume(f"{name}_data", project=name) for name in (*PROJECTS, "")),
        )
    ]


@asynccontextmanager
async def two_tenants():
    """Give a cluster of two schedulers, and a function that returns a user's credentials."""
    authority = CertificateAuthority.new(SystemClock().unix_s())

    def log_in(name):
        return shown_by(authority, IdentityKind.USER, name)

    async with cluster(2, authority=authority) as made:
        await with_nodes(made, 1)
        for name in PROJECTS:
            async with made.client(made.first, tls=log_in("root")) as root:
                await root.set_user(User(f"{name}-team", Role.TENANT, (f"{name}*",)))
            async with made.client(made.first, tls=log_in(f"{name}-team")) as tenant:
                await tenant.apply_project(build_project(name))
        subjects = [
            *((EventKind.TASK, f"{name}/web.1") for name in PROJECTS),
            *((EventKind.CLUSTER, f"certificate {name}.test") for name in PROJECTS),
            (EventKind.CLUSTER, "cluster"),
        ]
        stored = (
            Event(number, 1.0, kind, EventLevel.INFO, subject, f"{subject} changed")
            for number, (kind, subject) in enumerate(subjects, 1)
        )
        await made.write(events(*stored))
        await report_node_state(made)
        yield made, log_in


async def call_all(scheduler, tls, methods=RPCS, **values):
    """Make every call with the same names in its request; return the results by RPC."""
    async with client_channel(scheduler.address, tls) as channel:
        return {
            method: await send_request(channel, RPCS[method], build_request(method, **values))
            for method in methods
        }


@pytest.mark.parametrize("scheduler", [0, 1], ids=["leader", "follower"])
@pytest.mark.parametrize(("own", "other"), PAIRS)
async def test_no_response_mentions_the_other_project(own, other, scheduler):
    """Every call, for all projects and for its own; an admin gets both from the same requests."""
    variants = ({}, {"node": "n1"}, {"project": own, "service": "job", "node": "n1"})
    async with two_tenants() as (made, log_in):

        async def find_rpcs_by_mention(user, methods):
            mentions = {own: set(), other: set()}
            for values in variants:
                address, tls = made.schedulers[scheduler], log_in(user)
                results = await call_all(address, tls, methods, dry_run=True, **values)
                for name, found in mentions.items():
                    found.update(rpc for rpc, result in results.items() if name in result.text)
            return mentions

        mentions = await find_rpcs_by_mention(f"{own}-team", RPCS)
        assert mentions[other] == set()
        assert mentions[own] >= LISTING_RPCS
        revealing = LISTING_RPCS | {"GetStatus", "ListNodes", "ExplainService"}
        assert (await find_rpcs_by_mention("root", revealing))[other] == revealing


@pytest.mark.parametrize(("own", "other"), PAIRS)
async def test_naming_the_other_project_is_refused_like_one_that_does_not_exist(own, other):
    """Every call that takes a project; none writes to the store or reaches a node."""
    methods = [method for method in RPCS if other in str(build_request(method, project=other))]
    assert {"ApplyLargeProject", "Exec", "StreamLogs", "Watch"} < set(methods)
    async with two_tenants() as (made, log_in):
        before, tls = await made.writer.list("/"), log_in(f"{own}-team")
        existing = await call_all(made.first, tls, methods, project=other, service="web", node="n1")
        missing = await call_all(made.first, tls, methods, project="nope", service="web", node="n1")
        for method, result in existing.items():
            assert result.is_refused, method
            assert result.text.replace(other, "nope") == missing[method].text
        assert await made.writer.list("/") == before
        assert made.first.relays.opened == []


async def test_the_id_of_another_projects_task_gives_no_access():
    """Neither alone, nor together with the name of the tenant's own project."""
    target = {"task_id": id_bytes(task_id(2)), "command": "sh", "path": "/", "port": 80}
    methods = [method for method in RPCS if "task_id" in str(build_request(method, **target))]
    assert {"GetTask", "Exec", "ForwardPort", "CopyFromTask", "CopyToTask"} <= set(methods)
    async with two_tenants() as (made, log_in):
        for project in ("", "shop"):
            tls = log_in("shop-team")
            results = await call_all(made.first, tls, methods, project=project, **target)
            for method, result in results.items():
                assert result.is_refused or result.code is grpc.StatusCode.NOT_FOUND, method
                assert "bank" not in result.text
        assert made.first.relays.opened == []


async def test_a_page_token_of_another_user_shows_nothing_more():
    """Tokens are easy to guess."""
    async with two_tenants() as (made, log_in):
        request = build_request("ListServices")
        request.page.items_max = 1
        for user, count in (("root", 1), ("shop-team", 0), ("shop-team", 1)):
            async with client_channel(made.first.address, log_in(user)) as channel:
                [page] = (await send_request(channel, RPCS["ListServices"], request)).responses
            assert len(page.services) == count
            request.page.page_token = page.next_page_token


async def test_a_tenant_gets_its_own_events_counts_and_storage():
    """Newer events of others do not fill its page, and the host's images and volumes are absent."""
    async with two_tenants() as (made, log_in), made.client(tls=log_in("shop-team")) as client:
        listed = await client.list_events(items_max=2)
        assert [event.subject for event in listed.events] == ["certificate shop.test", "shop/web.1"]
        [project] = (await client.list_projects()).projects
        assert (await client.get_status()).slots == project.slots
        storage = await client.list_storage("n1")
        assert [image.tags for image in storage.images] == [IMAGES[:1]]
        assert [volume.name for volume in storage.volumes] == ["shop_data"]
        for query in (DnsQuery("web.bank"), DnsQuery("web.bank", project="shop")):
            with pytest.raises(PermissionDenied, match="only as one of its services"):
                await client.explain_dns(query)


async def test_no_pattern_gives_a_tenant_the_proxies_or_cluster_events():
    """The subject "cluster" and the ingress project match `*`."""
    async with two_tenants() as (made, log_in):
        async with made.client(made.first, tls=log_in("root")) as root:
            await root.set_user(User("shop-team", Role.TENANT, ("*",)))
        async with made.client(made.first, tls=log_in("shop-team")) as client:
            assert "cluster" not in {event.subject for event in (await client.list_events()).events}
            for call in (client.get_project, client.remove_project):
                with pytest.raises(PermissionDenied):
                    await call("dray-ingress")
