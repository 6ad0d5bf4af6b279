"""Through the API, a project's secrets, host names and password hashes stay its own."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from dray.client import Write
from dray.cluster.ingress import Acme, proxy_project
from dray.errors import AlreadyExists, PermissionDenied
from dray.model import ConfigSpec, PublishedPort, SecretSpec
from dray.views import Role, User
from tests.contract.client.tenants import call_all, two_tenants
from tests.unit.scheduler.commands.cluster import build_project, route


async def test_another_project_gets_a_config_or_secret_only_while_it_is_shared():
    """A refused secret is not stored, and a withdrawn config gets no new value."""
    async with (
        two_tenants() as (made, log_in),
        made.client(made.first, tls=log_in("root")) as root,
        made.client(made.first, tls=log_in("shop-team")) as shop,
    ):
        acme = Acme(eab_key_id="1", eab_key="key")
        await root.apply_project(proxy_project("caddy", acme, is_everywhere=True))
        rates = ConfigSpec("rates", "bank_rates", content=b"1", shared_with=("shop",))
        password = SecretSpec("pw", "bank_pw", content=b"hunter2")
        await root.apply_project(build_project("bank", rates, password))
        for name in ("bank_pw", "bank_missing", "dray-ingress_acme-eab-key"):
            with pytest.raises(PermissionDenied, match="neither yours nor shared"):
                await shop.apply_project(build_project("shop", SecretSpec("x", name, True)))
        guest = build_project("shop", ConfigSpec("x", "bank_rates", external=True))
        await shop.apply_project(guest)
        assert sum("/shop/" in key for key in made.first.mirror.snapshot.contents) == 1
        await root.apply_project(
            build_project("bank", replace(rates, content=b"2", shared_with=()))
        )
        with pytest.raises(PermissionDenied):
            await shop.apply_project(guest)
        await shop.apply_project(guest, is_partial=True)
        assert (await shop.get_config("shop", "x")).content == b"1"


async def test_only_one_of_two_racing_tenants_gets_the_same_host_name():
    """Through different schedulers; a conflict does not name the other tenant's project."""
    async with (
        two_tenants() as (made, log_in),
        made.client(made.schedulers[0], tls=log_in("bank-team")) as bank,
        made.client(made.schedulers[1], tls=log_in("shop-team")) as shop,
    ):
        results = await asyncio.gather(
            bank.apply_project(build_project("bank", route("/a"))),
            shop.apply_project(build_project("shop", route("/b"))),
            return_exceptions=True,
        )
        assert [type(item) for item in results if isinstance(item, Exception)] == [PermissionDenied]


@pytest.mark.parametrize("taken", [route(), PublishedPort(80, 8080)])
async def test_a_route_or_port_conflict_does_not_name_the_other_tenants_project(taken):
    """Also in a dry run."""
    async with (
        two_tenants() as (made, log_in),
        made.client(made.first, tls=log_in("bank-team")) as bank,
        made.client(made.first, tls=log_in("shop-team")) as shop,
    ):
        await bank.apply_project(build_project("bank", taken))
        for dry_run in (True, False):
            with pytest.raises(AlreadyExists, match="another project") as caught:
                await shop.apply_project(build_project("shop", taken), write=Write(dry_run=dry_run))
            assert "bank" not in str(caught.value)


@pytest.mark.slow
async def test_only_those_who_may_change_a_project_get_its_password_hashes():
    """Every call is made, through a follower."""
    async with two_tenants() as (made, log_in):
        async with made.client(made.first, tls=log_in("root")) as root:
            await root.set_user(User("viewer", Role.VIEWER))
            await root.set_user(User("deployer", Role.DEPLOYER, ("shop",)))
            for letter in "YZ":
                users = (("ann", f"$2b$04${letter * 53}"),)
                done = await root.apply_project(build_project("bank", route(users=users)))
        follower = made.schedulers[1]
        await follower.mirror.wait_revision(done.revision)

        async def find_rpcs_with_hash(user):
            values = {"project": "bank", "service": "web", "with_values": True}
            results = await call_all(follower, log_in(user), dry_run=True, **values)
            assert results["DiffRevisions"].responses[0].changes
            return {rpc for rpc, result in results.items() if "ZZZZZZ" in result.text}

        assert await find_rpcs_with_hash("viewer") == set()
        assert await find_rpcs_with_hash("deployer") == set()
        assert await find_rpcs_with_hash("bank-team") >= {
            *("GetProject", "GetLargeProject", "GetService", "ListServices", "ListRevisions"),
            *("ExplainService", "GetIngress", "Watch"),
        }
