"""What a user's projects may use together is bounded, whichever call and scheduler they use."""

from __future__ import annotations

import asyncio

import pytest

from dray.access.authority import CertificateAuthority
from dray.client import Write
from dray.clock import SystemClock
from dray.errors import ResourceExhausted
from dray.views import Quota, Role, User
from tests.contract.client.certificate_issuing import user
from tests.contract.client.rig import cluster, project_of, with_nodes
from tests.support.builders import a_service, reserving


async def test_apply_scale_and_revert_over_quota_are_refused_but_scaling_down_is_not(new_store):
    """Applying, scaling and reverting are refused whole; giving up and staying are not."""
    authority = CertificateAuthority.new(SystemClock().unix_s())
    async with cluster(2, new_store=new_store, authority=authority) as made:
        await with_nodes(made, 1)
        first, second = made.schedulers
        async with made.client(tls=user(authority, "root")) as root:  # before his certificates
            await root.set_user(User("dan", Role.DEPLOYER, ("shop*",), quota=Quota(8_000)))
        await made.write()  # the second scheduler has its own watch of etcd
        async with (
            made.client(tls=user(authority, "root")) as root,
            made.client(first, tls=user(authority, "dan")) as dan,
            made.client(second, tls=user(authority, "dan")) as elsewhere,
        ):
            (own,) = (await elsewhere.list_users()).users
            assert own.quota == Quota(8_000)

            def web(replicas):
                return a_service(replicas=replicas, reservations=reserving(1))

            await dan.apply_project(project_of(web(6)))
            await made.write()
            with pytest.raises(ResourceExhausted, match=r"6 of 8 in use \(6 by project shop\), 3"):
                await elsewhere.apply_project(project_of(web(3), name="shop-test"))
            assert [each.name for each in (await root.list_projects()).projects] == ["shop"]
            with pytest.raises(ResourceExhausted):
                await elsewhere.scale_services("shop", {"web": 9}, Write(dry_run=True))
            await dan.apply_project(project_of(a_service(reservations=reserving(6))))
            await dan.apply_project(project_of(web(1)))
            await dan.apply_project(project_of(web(3), name="shop-test"))
            await made.write()
            with pytest.raises(ResourceExhausted):
                await elsewhere.revert_service("shop", "web")  # to 6 CPUs

            # Two that fit alone, and not together, at the same moment.
            done = await asyncio.gather(
                dan.scale_services("shop", {"web": 4}),
                elsewhere.scale_services("shop-test", {"web": 6}),
                return_exceptions=True,
            )
            assert [type(each) for each in done].count(ResourceExhausted) == 1
            await made.write()

            await root.set_user(User("dan", Role.DEPLOYER, ("shop*",), quota=Quota(1_000)))
            await dan.restart_services("shop")
            await root.scale_services("shop", {"web": 20})
            await dan.scale_services("shop", {"web": 19})
            await root.set_user(User("dan", Role.DEPLOYER, ("shop*",), quota=Quota()))
            await dan.scale_services("shop", {"web": 30})


@pytest.mark.slow
async def test_a_replica_quota_is_enforced_on_a_project_written_in_several_transactions(new_store):
    """It takes effect in one transaction of several, which has room for the guard."""
    authority = CertificateAuthority.new(SystemClock().unix_s())
    async with cluster(new_store=new_store, authority=authority) as made:
        async with made.client(tls=user(authority, "root")) as root:
            quota = Quota(replicas=200)
            await root.set_user(User("dan", Role.DEPLOYER, ("shop*",), quota=quota))
        async with made.client(tls=user(authority, "dan")) as dan:
            for count in (61, 62, 63, 200):  # about 126 writes: the most of one transaction
                services = [a_service(f"s{number}") for number in range(count)]
                await dan.apply_project(project_of(*services, name=f"shop{count}"))
                await dan.remove_project(f"shop{count}")
            services = [a_service(f"s{number}") for number in range(201)]
            with pytest.raises(ResourceExhausted, match="0 of 200 in use, 201 more"):
                await dan.apply_project(project_of(*services))
