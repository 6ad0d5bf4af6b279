"""`dray volume failover PROJECT` promotes the replicas of all lost volumes after one question."""

from __future__ import annotations

import io
from types import SimpleNamespace

import pytest

from dray.cli.base.exit_status import ExitCode
from dray.cli.workflows.storage.replicas import recover_project
from dray.errors import FailedPrecondition, NotFound
from dray.views import PromoteReplicaResponse, ReplicatedVolume


class Cluster:
    """The volumes of project shop, each with its replicas, newest first; None: it is not lost."""

    def __init__(self, **replicas) -> None:
        self.replicas, self.promoted, self.questions = replicas, [], []
        self.context = SimpleNamespace(
            out=io.StringIO(), err=(err := io.StringIO()), warn=err.write
        )

    async def list_replicated_volumes(self, project):
        """Return all volumes, on n1."""
        volumes = [ReplicatedVolume(project, key, key, "n1", 2) for key in self.replicas]
        return SimpleNamespace(volumes=volumes, header=SimpleNamespace(is_observed=True))

    async def promote_replica(self, project, volume, write, *, node, is_recovery):
        """Respond as the leader does; db and wal are one group."""
        if (nodes := self.replicas[volume]) is None:
            raise FailedPrecondition("it is not lost", context={"current_node": "n4"})
        if not nodes or node not in ("", *nodes):
            raise NotFound("no replica can be used")
        node = node or nodes[0]
        if not write.dry_run:
            self.promoted.append((volume, node))
        names = tuple(f"{project}/{key}" for key in (("db", "wal") if volume == "db" else [volume]))
        yield PromoteReplicaResponse(volumes=names, previous_node="n1", node=node, loss_max_s=2.0)

    async def fail_over(self) -> ExitCode:
        """Run the command."""
        return await recover_project(self, self.context, "shop", "", self.questions.append)


async def test_all_lost_volumes_go_to_one_node_if_it_has_their_replicas():
    """Each group is promoted once, and a volume on a healthy node stays."""
    cluster = Cluster(db=["n2"], files=["n3", "n2"], logs=["n3"], other=None, wal=["n2"])
    assert await cluster.fail_over() == ExitCode.CONVERGED
    assert cluster.promoted == [("db", "n2"), ("files", "n2"), ("logs", "n3")]
    (question,) = cluster.questions
    assert all(f"shop/{key}" in question for key in ("db", "wal", "files", "logs"))


async def test_a_volume_without_a_usable_replica_fails_the_command_but_not_the_others():
    """Its data is never given up."""
    cluster = Cluster(cache=[], files=["n2"])
    assert await cluster.fail_over() == ExitCode.REFUSED
    assert cluster.promoted == [("files", "n2")]
    assert "shop/cache cannot fail over" in cluster.context.err.getvalue()


async def test_a_project_without_a_lost_volume_is_refused():
    """Nothing is asked."""
    cluster = Cluster(db=None)
    with pytest.raises(FailedPrecondition, match="no replicated volume that is lost"):
        await cluster.fail_over()
    assert cluster.questions == []
