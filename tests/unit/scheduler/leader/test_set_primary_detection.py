"""What the result of `x-dray.set.primary` means."""

import contextlib
from types import SimpleNamespace

import pytest

from dray.errors import Unavailable
from dray.model import ServiceExtensions, SetOptions
from dray.scheduler.leader.member_roles import query_role
from dray.scheduler.planning.reconcile.node_checks import RoleNeed
from dray.views import ExecOutput
from tests.contract.client.rig import FakeRelay
from tests.support.builders import a_key, a_record, a_service, node_id, task_id


@pytest.mark.parametrize(
    ("output", "is_primary", "has_failed"),
    [
        ([ExecOutput(stdout=b"yes"), ExecOutput(exit_code=0)], True, False),
        ([ExecOutput(exit_code=1)], False, False),
        ([ExecOutput(exit_code=127)], False, True),
        ([Unavailable("no stream")], False, True),
        ([*[ExecOutput(stdout=b"y")] * 2_000, ExecOutput(exit_code=0)], False, True),
    ],
)
async def test_only_exit_code_zero_marks_a_member_as_primary(output, is_primary, has_failed):
    """A command that cannot run is reported, and holds no update up."""
    relays = SimpleNamespace(
        open=lambda _, request: contextlib.nullcontext(FakeRelay(output, request))
    )
    extensions = ServiceExtensions(member_set=SetOptions(primary_command=("is-primary",)))
    need = RoleNeed(a_key(), 1, node_id(1), task_id(1))
    role = await query_role(relays, a_record(a_service(dray=extensions)), need)
    assert (role.is_primary, bool(role.failure)) == (is_primary, has_failed)
