"""Users see the progress of the image pulls that tasks wait for."""

from __future__ import annotations

import pytest

from dray.client import Client
from dray.cluster.node_messages import PullProgress
from dray.model import AttemptReport, AttemptState
from dray.scheduler.planning import reasons
from dray.views import SlotState
from tests.contract.client.rig import Cluster, cluster, project_of, with_nodes
from tests.support.builders import a_container, a_service, a_slot, a_task, node_id, task_id

IMAGE = "nginx:1.29"
MB = 1_000_000


async def pulling(made: Cluster, client: Client, nodes: int, reason: str = "") -> None:
    """Ask for a replica on each node and one more; all nodes say that they pull its image."""
    await with_nodes(made, nodes)
    web = a_service("web", replicas=nodes + 1, container=a_container(IMAGE))
    await client.apply_project(project_of(web))
    numbers = range(1, nodes + 1)
    await made.assign({number: [a_task(number, a_slot(number))] for number in numbers})
    made.report(
        *(
            AttemptReport(task_id(number), 1, AttemptState.PULLING, reason=reason)
            for number in numbers
        )
    )


@pytest.mark.parametrize(
    ("pulls", "reason", "told"),
    [
        ([PullProgress(IMAGE, 120 * MB, 480 * MB)], "", f"pulling {IMAGE}: 120 of 480 MB"),
        ([PullProgress(IMAGE, 120 * MB, 0)], "", f"pulling {IMAGE}: 120 MB"),
        ([PullProgress(IMAGE, 0, 0)], "", f"pulling {IMAGE}"),
        ([PullProgress("db:1", 5 * MB, 9 * MB)], "", ""),
        ([], "", ""),
        ([PullProgress(IMAGE, 0, 0)], "registry is away", "registry is away"),
        ([PullProgress(IMAGE, 5 * MB, 0)], "registry is away", f"pulling {IMAGE}: 5 MB"),
    ],
    ids=["sizes", "some sizes", "no sizes", "another image", "none", "tries again", "goes on"],
)
async def test_a_task_shows_its_pull_progress(
    pulls: list[PullProgress], reason: str, told: str
) -> None:
    """What the node fetches for it is the reason; a failure stands until bytes come again."""
    async with cluster() as made, made.client() as client:
        await pulling(made, client, 1, reason)
        made.lead(image_pulls={node_id(1): tuple(pulls)})
        task = (await client.list_tasks("shop")).tasks[0]
        assert (task.state, task.reason) == (SlotState.STARTING, told)


async def test_a_service_shows_the_slowest_nodes_pull_progress() -> None:
    """It is ready when the last one is; what does not pass by itself comes first."""
    async with cluster() as made, made.client() as client:
        await pulling(made, client, 3)
        pulls = {1: (480, 480), 2: (120, 480), 3: (5, 10)}  # n3 has most of the layers
        made.lead(
            image_pulls={
                node_id(number): (PullProgress(IMAGE, done * MB, total * MB),)
                for number, (done, total) in pulls.items()
            },
            pending_reasons={a_slot(4): reasons.NoSuitableNode("no node has 2 GiB of memory")},
        )
        told = ("no node has 2 GiB of memory", f"pulling {IMAGE}: 120 of 480 MB")
        service = (await client.get_service("shop", "web")).service
        assert service is not None
        assert service.problems == told
        explained = (await client.explain_service("shop", "web")).service
        assert explained is not None
        assert explained.problems == told
