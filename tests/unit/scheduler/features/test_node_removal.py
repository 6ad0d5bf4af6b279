"""Which tasks keep a node that is down from being removed."""

import contextlib
from dataclasses import replace

import pytest

from dray.errors import FailedPrecondition
from dray.model import Mount, MountKind, NodeCondition, ServiceMode, ServiceModeKind
from dray.names import RequestId
from dray.scheduler.commands.core.draft import WriteContext
from dray.scheduler.features.cluster.core.nodes import remove_node
from tests.support.builders import a_container, a_record, a_service, a_snapshot, a_task, an_id


@pytest.mark.parametrize(
    ("kind", "mounts", "is_refused"),
    [
        (ServiceModeKind.GLOBAL, (), False),
        (ServiceModeKind.GLOBAL, (Mount(MountKind.VOLUME, "data", "/data"),), True),
        (ServiceModeKind.REPLICATED, (), True),
    ],
)
def test_removing_a_node_needs_force_unless_its_tasks_are_global_without_volumes(
    kind, mounts, is_refused
):
    """It never moves, and with ingress every node has one."""
    service = a_service(container=replace(a_container(), mounts=mounts))
    service = replace(service, mode=ServiceMode(kind))
    snapshot = a_snapshot([a_record(service)], {1: [a_task(1)]})
    call = WriteContext(RequestId(an_id(9)), 1_000.0)
    with pytest.raises(FailedPrecondition) if is_refused else contextlib.nullcontext():
        draft = remove_node(snapshot, "n1", NodeCondition.DOWN, call, force=False)
        assert not draft.snapshot_after.nodes
