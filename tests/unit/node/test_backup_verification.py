"""A verification needs no space for a second copy of a volume."""

import contextlib
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from dray.cluster.backup_jobs import VerificationJob, VerifiedSource
from dray.errors import NotFound
from dray.names import TaskId
from dray.node.features.volumes.backups.jobs import verify_backups
from dray.restic.repository import Repository


@pytest.mark.parametrize("task_id", [None, TaskId("task")])
async def test_a_backup_that_does_not_fit_on_the_node_is_read_instead(tmp_path, task_id):
    """The result says so if a service was to be started on it."""
    repository = AsyncMock(Repository)
    repository.measure.return_value = 2**60
    context = SimpleNamespace(
        repository=repository,
        node_name="host1",
        volumes=SimpleNamespace(locate_data=AsyncMock(side_effect=NotFound("no volume"))),
        scratch=SimpleNamespace(create=lambda _="": contextlib.nullcontext(str(tmp_path))),
        begin_step=lambda _: None,
    )
    summary = await verify_backups(context, VerificationJob(task_id, (VerifiedSource("v", "1a"),)))
    assert ("host1 lacks the space" in summary) == bool(task_id)
    assert [call.args[0] for call in repository.read_through.await_args_list] == ["1a"]
    repository.restore.assert_not_called()
