"""Two tenants on one cluster: no call shows or changes anything of the other."""

from __future__ import annotations

from dataclasses import replace

import grpc
import pytest

from dray.client import Write
from dray.client.deploy import submit
from dray.errors import PermissionDenied
from dray.images import project_image_name
from dray.names import id_bytes
from dray.tls import client_channel
from dray.views import DnsQuery, ImageRequest, Role, Submission, User
from tests.contract.client.raw_calls import RPCS, build_request, send_request
from tests.contract.client.rig import project_of
from tests.contract.client.tenants import IMAGES, PAIRS, call_all, two_tenants
from tests.support.builders import a_service, task_id

# Their responses have something of every project for an admin.
LISTING_RPCS = {
    *("GetIngress", "GetNode", "ListEvents", "ListJobs", "ListProjects", "ListServices"),
    *("ListRisks", "ListStorage", "ListTasks", "ListUsers", "Watch"),
}


@pytest.mark.slow
@pytest.mark.parametrize("scheduler", [0, 1], ids=["leader", "follower"])
@pytest.mark.parametrize(("own", "other"), PAIRS)
async def test_no_response_to_a_tenant_mentions_another_tenants_project(own, other, scheduler):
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


async def test_a_tenant_gets_no_image_of_another_project_by_promotion_or_by_its_content():
    """The content names an image in the tenant's own namespace."""
    async with two_tenants() as (made, log_in), made.client(tls=log_in("shop-team")) as client:
        for other in ("bank", "nope"):
            submission = Submission(images=ImageRequest(images_from=other))
            with pytest.raises(PermissionDenied, match=f"may not read project {other}"):
                await submit(
                    client,
                    project_of(a_service()),
                    submission,
                    Write(),
                    credentials={},
                    on_event=print,
                )
        guessed = replace(a_service("guess", image="app"), image_content=f"sha256:{'a' * 64}")
        await client.apply_project(project_of(guessed), is_partial=True)
        record = (await client.get_service("shop", "guess")).service.record
        assert record.local_image_names == (
            project_image_name("shop", guessed.pinned_image.reference),
        )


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


async def test_an_admins_page_token_shows_a_tenant_no_services_of_other_projects():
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


async def test_a_wildcard_tenant_sees_neither_the_ingress_project_nor_cluster_events():
    """The subject "cluster" and the ingress project match `*`."""
    async with two_tenants() as (made, log_in):
        async with made.client(made.first, tls=log_in("root")) as root:
            await root.set_user(User("shop-team", Role.TENANT, ("*",)))
        async with made.client(made.first, tls=log_in("shop-team")) as client:
            assert "cluster" not in {event.subject for event in (await client.list_events()).events}
            for call in (client.get_project, client.remove_project):
                with pytest.raises(PermissionDenied):
                    await call("dray-ingress")
