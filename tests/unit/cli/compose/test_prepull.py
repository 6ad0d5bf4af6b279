"""`dray up` pulls new images before it changes anything, and fails on a wrong name."""

from __future__ import annotations

import asyncio
import io
from collections.abc import AsyncGenerator, Sequence
from dataclasses import replace

import pytest

from dray.cli.base.context import Context
from dray.cli.base.settings import CliSettings
from dray.deploy.images.prepull import prepull_images
from dray.errors import (
    DrayError,
    FailedPrecondition,
    NotFound,
    ResourceExhausted,
    Unavailable,
)
from dray.model import (
    ImageOptions,
    Placement,
    ProjectSpec,
    PullPolicy,
    ServiceSpec,
)
from dray.views import (
    FetchImageResponse,
    GetProjectResponse,
    ImageFetch,
    ListTasksResponse,
    SlotState,
    Task,
)
from tests.support.builders import a_container, a_service, a_slot

NEW = "nginx:1.29"
GONE = NotFound("manifest unknown", context={"image": NEW})


class Nodes:
    """A cluster whose service `web` runs nginx:1.28 on some nodes."""

    def __init__(self, *nodes: str, answers: dict[str, DrayError | str] | None = None) -> None:
        """Let some nodes have the image ("there"), be slow, or fail; all others fetch it."""
        self._nodes = nodes
        self._answers = answers or {}
        self.asked: list[tuple[str, ImageFetch]] = []
        self.calls = 0
        self.state = SlotState.RUNNING
        self.image = "nginx:1.28"

    async def get_project(self, name: str, *, with_environment: bool = True) -> GetProjectResponse:
        """Return what runs."""
        self.calls += 1
        if not self._nodes:
            raise NotFound(f"there is no project {name}")
        web = a_service(image="nginx:1.28")
        return GetProjectResponse(spec=ProjectSpec(name, (web,)))

    async def list_tasks(self, project: str, services: Sequence[str]) -> ListTasksResponse:
        """Return a task on each node."""
        self.calls += 1
        assert (project, services) == ("shop", ["web"])
        slots = enumerate(self._nodes, 1)
        return ListTasksResponse(
            tasks=tuple(
                Task(a_slot(n), self.state, node_name=name, image=self.image) for n, name in slots
            )
        )

    async def fetch_image(
        self, node: str, image: ImageFetch, *, project: str
    ) -> AsyncGenerator[FetchImageResponse]:
        """Answer for a node."""
        assert project == "shop"
        self.asked.append((node, image))
        answer = self._answers.get(node)
        if answer == "there":
            return
        yield FetchImageResponse()
        if isinstance(answer, DrayError):
            raise answer
        if answer == "slow":
            await asyncio.Event().wait()
        yield FetchImageResponse(None, 5, 9)


async def fetch(cluster: Nodes, *services: ServiceSpec) -> str:
    """Do what `dray up` does first; return what it says."""
    err = io.StringIO()
    context = Context(CliSettings.load({}, {}), io.StringIO(), err)
    project = ProjectSpec("shop", services or (a_service(image=NEW),))
    credentials = {"docker.io": b"{}"}
    await prepull_images(cluster, context, project, credentials)  # type: ignore[arg-type]
    return err.getvalue()


async def test_nodes_that_run_a_service_prepull_its_new_image_and_are_listed() -> None:
    """One line tells which do; those that have it are not in it."""
    cluster = Nodes("n1", "n2", "n3", answers={"n2": "there"})
    assert await fetch(cluster) == f"pulling {NEW} on n1, n3\n"
    assert sorted(node for node, _ in cluster.asked) == ["n1", "n2", "n3"]
    assert cluster.asked[0][1] == ImageFetch(NEW, auth=b"{}")
    assert await fetch(Nodes("n1", answers={"n1": "there"})) == ""


async def test_at_most_four_nodes_pull_at_a_time() -> None:
    """Each group has a line of its own."""
    said = await fetch(Nodes(*(f"n{number}" for number in range(1, 7))))
    assert said == f"pulling {NEW} on n1, n2, n3, n4\npulling {NEW} on n5, n6\n"


def with_image(reference: str, policy: PullPolicy) -> ServiceSpec:
    """Return a service of an image with a pull policy."""
    image = ImageOptions(reference, pull_policy=policy)
    return a_service(container=replace(a_container(), image=image))


@pytest.mark.parametrize(
    "service",
    [
        a_service(image="nginx:1.28"),
        a_service("db", image=NEW),
        a_service(image="web:dray-0123456789ab"),
        with_image(NEW, PullPolicy.NEVER),
        a_service(image=NEW, placement=Placement(replicas_per_node_max=1)),
        a_service(image=NEW, replicas=0),
    ],
    ids=["unchanged", "new service", "sent", "never", "moves", "none"],
)
async def test_unchanged_new_locally_built_or_never_pull_images_are_not_prepulled(
    service: ServiceSpec,
) -> None:
    """It costs one question."""
    cluster = Nodes("n1")
    assert await fetch(cluster, service) == ""
    assert (cluster.asked, cluster.calls) == ([], 1)


async def test_services_that_are_not_running_get_no_prepull() -> None:
    """Neither a new project nor one whose tasks are not up."""
    cluster = Nodes()
    assert await fetch(cluster) == ""
    assert cluster.calls == 1
    cluster = Nodes("n1")
    cluster.state = SlotState.STARTING
    assert await fetch(cluster) == ""
    assert cluster.asked == []


async def test_a_nonexistent_image_fails_the_command() -> None:
    """The message names it and its place in the file. One that a node has may run there."""
    away = Unavailable("no such host")
    cluster = Nodes("n1", "n2", answers={"n1": away, "n2": GONE})
    with pytest.raises(FailedPrecondition, match=f"n2 cannot pull {NEW}: .*nothing was") as error:
        await fetch(cluster)
    assert error.value.context == {"field": "services.web.image"}
    said = await fetch(Nodes("n1", "n2", answers={"n1": "there", "n2": GONE}))
    assert f"warning: n2 cannot pull {NEW}" in said


@pytest.mark.parametrize(
    ("answer", "told"),
    [
        (Unavailable("node lost"), f"dray: warning: n1 could not pull {NEW} in advance: node lost"),
        (
            NotFound("there is no node n1"),
            f"dray: warning: n1 could not pull {NEW} in advance: there",
        ),
        ("slow", "dray: warning: new images are still being pulled after 0.05 s; continuing"),
    ],
    ids=["node away", "node gone", "slow"],
)
async def test_a_lost_node_or_a_timeout_during_prepull_does_not_fail_the_deployment(
    answer: DrayError | str, told: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The image is then fetched when its task begins, as ever."""
    if answer == "slow":
        monkeypatch.setattr("dray.deploy.images.prepull.PREPULL_TIMEOUT_S", 0.05)
    said = await fetch(Nodes("n1", answers={"n1": answer}))
    _, _, rest = said.partition("\n")
    assert rest.startswith(told)


async def test_an_unreachable_registry_fails_after_the_first_four_nodes() -> None:
    """They would only take as long to say the same; nothing is stopped for an image like that."""
    names = [f"n{number}" for number in range(1, 10)]
    silent = Unavailable("no such host", context={"image": NEW})
    away: dict[str, DrayError | str] = dict.fromkeys(names, silent)
    cluster = Nodes(*names, answers=away)
    with pytest.raises(FailedPrecondition, match="no such host; nothing was changed"):
        await fetch(cluster)
    assert len(cluster.asked) == 4


async def test_a_full_disk_on_one_node_is_only_a_warning() -> None:
    """Its stop gate knows whether a task there would stop."""
    full = ResourceExhausted("the disk is full", context={"image": NEW})
    assert "warning: n2 cannot pull" in await fetch(Nodes("n1", "n2", answers={"n2": full}))
