"""A canary update shows its step, and continues when it is promoted."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.client import Write
from dray.errors import FailedPrecondition, RevisionConflict
from dray.model import Canary, ConfigSpec, EnvVar, FileMount, ServiceExtensions, ServiceRevision
from dray.names import RequestId
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import CanaryVerdict, Promotion, RolloutVerdict
from dray.scheduler.store.interface import Put
from dray.views import CanaryStatus, RolloutState
from tests.contract.client.rig import cluster, project_of, running, with_nodes
from tests.support.builders import a_container, a_key, a_service, a_slot, a_task, an_id

ONE, TWO = ServiceRevision(1), ServiceRevision(2)


async def test_a_canary_step_is_promoted_and_a_revert_skips_a_scale_only_revision() -> None:
    """The step is named, so that who says it twice does not skip the next one."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        dray = ServiceExtensions(canary=Canary((5, 50), 60.0))
        for image in ("web:1", "web:2"):
            await client.apply_project(project_of(a_service("web", image=image, dray=dray)))
        with pytest.raises(FailedPrecondition, match="shop/web has no canary"):
            await client.promote_service("shop", "web")
        old, new = a_task(1, a_slot(1)), a_task(2, a_slot(1), revision=2)
        await made.assign({1: [old, new]})
        verdict = CanaryVerdict(1, 5, 100.0)
        rollout = RolloutVerdict(a_key("web"), RolloutState.RUNNING, ONE, TWO, 5.0, canary=verdict)
        await made.write(Put(keys.rollout_key(a_key("web")), encode(rollout)))
        made.report(running(old), running(new))
        made.lead()

        service = (await client.get_service("shop", "web")).service
        assert service is not None
        assert service.rollout is not None
        assert service.rollout.canary == CanaryStatus(1, 2, 5, 160.0)
        assert service.rollout.message == "revision 2 gets 5 % of the traffic, step 1 of 2"
        tasks = (await client.list_tasks("shop")).tasks
        assert {each.service_revision: each.traffic_percent for each in tasks} == {1: 95, 2: 5}

        with pytest.raises(RevisionConflict):
            await client.promote_service("shop", "web", Write(if_revision=1))
        write = Write(request_id=RequestId(an_id(7)))
        for is_repeated in (False, True):
            reply = await client.promote_service("shop", "web", write)
            assert reply.service is not None
            assert (reply.service.revision, reply.is_repeated) == (2, is_repeated)
        await client.promote_service("shop", "web")
        project = made.first.mirror.snapshot.projects["shop"]
        assert project.promotions == (Promotion("web", TWO, 1),)

        await client.scale_services("shop", {"web": 3})  # the revision before this is no way back
        scaled = replace(rollout, to_revision=ServiceRevision(3))
        await made.write(Put(keys.rollout_key(a_key("web")), encode(scaled)))
        await client.revert_service("shop", "web")
        (newest, *_) = (await client.list_revisions("shop", "web")).revisions
        assert newest.reverted_from == 1


async def test_changed_config_content_replaces_tasks_without_being_a_restart() -> None:
    """The variable that comes and goes would make revision 3 look like revision 1."""
    async with cluster() as made, made.client() as client:
        for content, variable in ((b"one", ()), (b"one", (EnvVar("A", "1"),)), (b"two", ())):
            container = replace(
                a_container(), environment=variable, configs=(FileMount("web", "/web"),)
            )
            project = replace(
                project_of(a_service("web", container=container)),
                configs=(ConfigSpec("web", "shop_web", content=content),),
            )
            await client.apply_project(project)
        (third, _, first) = (await client.list_revisions("shop", "web")).revisions
        assert third.spec.task.force == 1
        assert not third.spec.keeps_tasks_of(first.spec)
        assert not third.is_restart
        await client.restart_services("shop")
        (newest, *_) = (await client.list_revisions("shop", "web")).revisions
        assert newest.is_restart
