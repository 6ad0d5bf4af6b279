"""The TUI survives the loss of a leader, and obeys roles."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from dray.access.authority import CertificateAuthority
from dray.cli.core.storage_pruning import NodeVolume
from dray.cli.dashboard.apply_changes import preview_change
from dray.cli.dashboard.cluster_watch import follow_cluster
from dray.cli.dashboard.core.changes import (
    RemoveImages,
    RemoveServices,
    RemoveVolumes,
    RestartServices,
    RevertService,
    RunJob,
    ScaleServices,
    SetAvailability,
    StartServices,
)
from dray.cli.tui.core.input_handling import Session
from dray.clock import SystemClock
from dray.errors import PermissionDenied
from dray.model import Availability, NodeCondition, ServiceKey
from dray.views import Role, StorageAnswer, StoredImage, StoredVolume, User
from tests.contract.client.certificate_issuing import user
from tests.contract.client.rig import DEADLINE_S, cluster, project_of, with_nodes
from tests.support.builders import a_service, node_id


async def test_without_a_leader_the_last_states_stay_on_the_screen() -> None:
    """A note says so, and goes when another one leads."""

    async def until(is_so: Callable[[], bool]) -> None:
        async with asyncio.timeout(DEADLINE_S):
            while not is_so():
                await asyncio.sleep(0.01)

    def trouble() -> str:
        return session.cluster.staleness_warning(SystemClock().unix_s())

    def conditions() -> list[NodeCondition]:
        return [node.condition for node in session.cluster.displayed.nodes.values()]

    session = Session()
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)
        news = asyncio.create_task(follow_cluster(session.cluster, client))
        try:
            await until(lambda: conditions() == [NodeCondition.READY] * 2 and not trouble())
            made.lead_nobody()
            await until(lambda: "There is no leader" in trouble())
            assert conditions() == [NodeCondition.READY] * 2
            made.lead()
            await until(lambda: not trouble())
        finally:
            news.cancel()
            await asyncio.wait([news])


async def test_previewing_any_change_as_a_viewer_raises_permission_denied() -> None:
    """The cluster says it of every change, before anybody has answered a question."""
    authority = CertificateAuthority.new(SystemClock().unix_s())
    volume, web = StoredVolume("data"), ServiceKey("shop", "web")
    changes = (
        ScaleServices("shop", ("web",), 3),
        RestartServices((web,)),
        RevertService(web, 1),
        SetAvailability(("n1",), Availability.DRAIN),
        StartServices("shop", ("web",)),
        RunJob(web),
        RemoveServices("shop"),
        RemoveServices("shop", ("web",)),
        RemoveImages(),
        RemoveVolumes((NodeVolume("n1", volume),)),
    )
    async with cluster(authority=authority) as made:
        await with_nodes(made, 1)
        stored = StorageAnswer((StoredImage("sha256:a1", ("old:1",)),), (volume,))
        made.first.relays.scripts[node_id(1)] = [stored]
        async with made.client(tls=user(authority, "root")) as root:
            await root.apply_project(project_of(a_service("web", replicas=2)))
            await root.set_user(User("eve", Role.VIEWER))
        async with made.client(tls=user(authority, "eve")) as eve:
            for change in changes:
                with pytest.raises(PermissionDenied):
                    await preview_change(change, eve, {})
