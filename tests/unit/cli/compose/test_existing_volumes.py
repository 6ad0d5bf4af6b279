"""A deployment does not replace local `docker compose` volumes with empty ones."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.deploy.volume_checks import check_existing_compose_volumes
from dray.errors import FailedPrecondition, NotFound
from dray.model import (
    ConstraintOp,
    Mount,
    MountKind,
    NodeCondition,
    Placement,
    PlacementConstraint,
    ProjectSpec,
    ServiceSpec,
    VolumeSpec,
)
from dray.views import (
    DataEntry,
    DataInventory,
    GetProjectResponse,
    InspectDataResponse,
    ListNodesResponse,
    Node,
)
from tests.support.builders import a_container, a_node, a_service

HERE = Placement((PlacementConstraint("node.hostname", ConstraintOp.EQUAL, "n1"),))


class FakeClient:
    """Has so many nodes, and the project or not."""

    def __init__(self, nodes: int = 2, *, has_project: bool = False, volumes=()) -> None:
        self._volumes = volumes
        self._nodes = nodes
        self._has_project = has_project

    async def get_project(self, name: str, *, with_environment: bool = True) -> GetProjectResponse:
        """Return the project, if there is one."""
        if not self._has_project:
            raise NotFound(f"there is no project {name}")
        return GetProjectResponse()

    async def inspect_data(self, names, nodes) -> InspectDataResponse:
        """Return the volumes that a node has."""
        entries = tuple(map(DataEntry, self._volumes))
        return InspectDataResponse(inventories=(DataInventory(entries),))

    async def list_nodes(self) -> ListNodesResponse:
        """Return the nodes."""
        nodes = (Node(a_node(n + 1), NodeCondition.READY) for n in range(self._nodes))
        return ListNodesResponse(nodes=tuple(nodes))


def with_volume(placement: Placement = HERE) -> ServiceSpec:
    """Return a service with data."""
    mount = Mount(MountKind.VOLUME, "data", "/data")
    container = replace(a_container(), mounts=(mount,))
    return a_service("db", container=container, placement=placement)


@pytest.fixture(autouse=True)
def docker(monkeypatch: pytest.MonkeyPatch) -> None:
    """This machine's Docker has one volume of the project."""
    monkeypatch.setattr(
        "dray.deploy.images.docker_client.list_compose_volumes", lambda _: frozenset({"shop_data"})
    )


async def check(cluster: FakeClient, service: ServiceSpec, volume: str = "shop_data") -> None:
    """Do what `dray up` does first."""
    project = ProjectSpec("shop", (service,), volumes=(VolumeSpec("data", volume),))
    await check_existing_compose_volumes(cluster, project)  # type: ignore[arg-type]


async def test_a_first_deploy_that_could_leave_a_local_docker_volume_behind_is_refused() -> None:
    """The message names what there is, and what to write."""
    with pytest.raises(
        FailedPrecondition, match=r"has shop_data .* may run db on another"
    ) as error:
        await check(FakeClient(), with_volume(Placement()))
    assert "node.hostname" in error.value.hint


async def test_a_local_volume_that_a_node_also_has_does_not_block_deployment() -> None:
    """The scheduler places the service there."""
    await check(FakeClient(volumes=["shop_data"]), with_volume(Placement()))


async def test_deployments_that_abandon_no_local_volume_are_accepted() -> None:
    """One node, a project that the cluster has, a place that is named, and other volumes."""
    await check(FakeClient(1), with_volume(Placement()))
    await check(FakeClient(has_project=True), with_volume(Placement()))
    await check(FakeClient(), with_volume())
    address = PlacementConstraint("node.ip", ConstraintOp.EQUAL, "192.0.2.1")
    await check(FakeClient(), with_volume(Placement((address,))))
    await check(FakeClient(), with_volume(Placement()), volume="shop_new")
    await check(FakeClient(), a_service("db"))
