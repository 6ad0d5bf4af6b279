"""The tenant policy holds for real calls, also when a follower forwards them to the leader."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.client import Write
from dray.errors import NotFound, PermissionDenied
from dray.images import project_image_name
from dray.model import EnvVar, Security
from dray.views import (
    ImageFetch,
    ImageIdentity,
    ImageInfo,
    ImageLayers,
    ImageLookup,
    ImageQuery,
    Role,
    User,
)
from tests.contract.client.rig import project_of, running, with_nodes
from tests.contract.client.tenants import call_all, two_tenants
from tests.support.builders import a_container, a_service, a_slot, a_task, node_id

TENANT = User("shop-team", Role.TENANT, ("shop*",))
CONTAINER = replace(a_container(), security=Security(privileged=True, cap_add=("NET_ADMIN",)))


async def stream_nothing():
    """Yield an empty archive."""
    yield b""


async def test_a_tenant_needs_an_allowance_for_privileged_services_and_exec():
    """The command in the refusal is sufficient, and a withdrawal applies at once."""
    project = project_of(a_service("vpn", container=CONTAINER))
    async with (
        two_tenants() as (made, log_in),
        made.client(made.schedulers[1], tls=log_in("root")) as root,
        made.client(made.schedulers[1], tls=log_in(TENANT.name)) as tenant,
    ):
        variables = tuple(EnvVar(f"V{number}", "x" * 50_000) for number in range(5))
        heavy = replace(CONTAINER, environment=variables)
        large = project_of(*(a_service(f"s{number}", container=heavy) for number in range(20)))
        for spec, write in ((project, Write()), (project, Write(dry_run=True)), (large, Write())):
            with pytest.raises(PermissionDenied) as refusal:
                await tenant.apply_project(spec, write=write)
            assert (
                "set shop-team --allow privileged --allow cap_add=NET_ADMIN`" in refusal.value.hint
            )
        await root.set_user(replace(TENANT, allowed=("privileged", "cap_add=NET_ADMIN")))
        await tenant.apply_project(project)
        await root.set_user(TENANT)
        await tenant.apply_project(project_of(a_service("vpn")))
        with pytest.raises(PermissionDenied, match="privileged"):
            await tenant.revert_project("shop")

        task = a_task(5, a_slot(service="vpn"))  # still of the privileged revision
        await made.assign({1: [task, a_task(1)]})
        made.report(running(a_task(1)), running(task))
        made.lead()
        results = await call_all(
            made.schedulers[1],
            log_in(TENANT.name),
            ("Exec", "CopyToTask", "CopyFromTask", "ForwardPort"),
            project="shop",
            service="vpn",
            command="sh",
            path="/",
            port=80,
        )
        for method, result in results.items():
            assert "services.vpn.privileged" in result.error, method
        values = {"project": "shop", "service": "web", "command": "sh", "privileged": True}
        results = await call_all(made.first, log_in(TENANT.name), ["Exec"], **values)
        assert "exec --privileged" in results["Exec"].error
        assert not any(asked.exec for _, asked in made.first.relays.opened)


async def test_a_tenants_image_calls_are_scoped_to_its_project_unless_allowed():
    """Only an allowed repository is looked up among all images of the node."""
    built = ImageIdentity("base:dray-0123456789ab", "sha256:1")
    async with two_tenants() as (made, log_in):
        relays = made.first.relays
        async with made.client(made.first, tls=log_in("root")) as root:
            await root.set_user(replace(TENANT, allowed=("image=base",)))
        async with made.client(made.schedulers[1], tls=log_in(TENANT.name)) as tenant:
            tagged = replace(built, reference="base:1")
            for image, project in ((built, ""), (built, "bank"), (tagged, "shop")):
                with pytest.raises(PermissionDenied):
                    await tenant.load_image("n1", image, stream_nothing(), project=project)
            relays.scripts[node_id(1)] = []
            await tenant.load_image("n1", built, stream_nothing(), project="shop")
            assert not [
                _ async for _ in tenant.fetch_image("n1", ImageFetch("bank:1"), project="shop")
            ]
            relays.scripts[node_id(1)] = [ImageInfo()]
            query = ImageQuery((ImageLookup("bank:1"), ImageLookup("base:1")))
            images = [image async for image in tenant.inspect_images("n1", query, project="shop")]
        assert [image.index for image in images] == [0, 1]
        *confined, shared = (request for _, request in relays.opened)
        assert [request.project_images.project for request in confined] == ["shop"] * 3
        assert shared.inspect_images.images == query.images[1:]


async def test_a_tenant_moves_no_tag_of_a_node():
    """Not even in a repository that it may use."""
    image = ImageFetch(f"base:1@sha256:{'1' * 64}")
    async with two_tenants() as (made, log_in):
        async with made.client(made.first, tls=log_in("root")) as root:
            await root.set_user(replace(TENANT, allowed=("image=base",)))
        made.first.relays.scripts[node_id(1)] = []
        async with made.client(made.first, tls=log_in(TENANT.name)) as tenant:
            moving = replace(image, moves_tag=True)
            assert not [_ async for _ in tenant.fetch_image("n1", moving, project="shop")]
        assert [request.fetch_image for _, request in made.first.relays.opened] == [image]


async def test_a_tenant_copies_only_its_projects_image_between_nodes():
    """The source is asked for the project's name of the image, not for the shared one.

    A node that has confirmed another project's image of that name is no source.
    """
    built = ImageIdentity("base:dray-0123456789ab", "sha256:1", ImageLayers())
    async with two_tenants() as (made, log_in):
        await with_nodes(made, 3)
        relays = made.first.relays
        relays.scripts = {node_id(1): [], node_id(2): [NotFound("no image")], node_id(3): []}
        async with made.client(made.first, tls=log_in("bank-team")) as other:
            await other.load_image("n3", built, stream_nothing(), project="bank")
        async with made.client(made.first, tls=log_in(TENANT.name)) as tenant:
            copy = {"project": "shop", "source_node": "n2", "accepts_any_source": True}
            with pytest.raises(NotFound):
                await tenant.load_image("n1", built, stream_nothing(), **copy)
        _, load, save = (request for _, request in relays.opened)
        assert load.project_images.project == "shop"
        assert save.save_image.reference == project_image_name("shop", built.reference)
