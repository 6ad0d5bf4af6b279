"""Requests and loops of the scheduler that must stop short of their effect."""

from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import grpc
import pytest

from dray.api.v1 import cluster_pb2, node_pb2
from dray.errors import FailedPrecondition, InvalidRequest, PermissionDenied
from dray.model import (
    ProjectSpec,
)
from dray.scheduler.commands.commit import Committer, _StaleSnapshot
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.commands.core.runs import run_service
from dray.scheduler.features.autoscaling.feature import _stale_decision_deletes
from dray.scheduler.features.containers.log_merge import RESUME_POSITIONS_MAX, _validate_query
from dray.scheduler.features.upgrades.core.start import UpgradeRequest, start_upgrade
from dray.scheduler.features.web import provider
from dray.scheduler.nodes.service import NodeService
from dray.scheduler.store.core.keys import scaling_key, service_key
from dray.scheduler.store.core.records import ProjectRecord, ScalingVerdict
from dray.scheduler.store.interface import Conflict, Delete
from dray.views import LogQuery, RemoveSyncResponse, RunOptions
from tests.support.builders import (
    a_key,
    a_record,
    a_service,
    a_snapshot,
    an_id,
)
from tests.unit.scheduler.features.upgrades.simulated_cluster import BUNDLE, NEW, Model


def build_snapshot(**project_fields):
    """Return a snapshot with the project shop and its service web."""
    project = ProjectRecord(ProjectSpec("shop"), **project_fields)
    return replace(a_snapshot([a_record(a_service())]), projects={"shop": project})


def test_a_project_that_is_being_removed_gets_no_run():
    """The run would write to volumes that are about to be deleted."""
    with pytest.raises(FailedPrecondition, match="is being removed"):
        run_service(
            build_snapshot(is_removing=True), "shop", "web", RunOptions(), WriteContext(an_id(9), 0)
        )


def test_a_scaling_decision_stays_while_its_service_is_unreadable():
    """The service only seems to be gone, and would lose its replicas once it is repaired."""
    gone = replace(a_snapshot(), scalings={a_key(): ScalingVerdict(a_key(), 1, 4)})
    assert list(_stale_decision_deletes(gone)) == [Delete(scaling_key(a_key()))]
    assert not list(_stale_decision_deletes(replace(gone, damaged={service_key(a_key()): "cut"})))


def test_a_log_query_resumes_a_limited_number_of_attempts():
    """The scheduler sends the positions to every node."""
    state = Mock(snapshot=build_snapshot())
    query = LogQuery("shop", read_to=(Mock(),) * RESUME_POSITIONS_MAX)
    assert _validate_query(state, query) == state.snapshot.projects["shop"]
    with pytest.raises(InvalidRequest) as raised:
        _validate_query(state, replace(query, read_to=(*query.read_to, Mock())))
    assert raised.value.context["field"] == "query.read_to"


def test_an_upgrade_does_not_start_while_etcd_is_unhealthy():
    """The restart of a manager could then cost the quorum."""
    facts = replace(Model(1, 1).facts, etcd=())
    with pytest.raises(FailedPrecondition, match="no manager can restart safely"):
        start_upgrade(None, UpgradeRequest("u", NEW, (BUNDLE,)), facts)


@pytest.mark.parametrize("first", [grpc.aio.EOF, node_pb2.RelayRequest()], ids=["end", "empty"])
async def test_a_relay_that_does_not_begin_with_its_hello_is_refused(first):
    """It claims no call of a user."""
    service, context = Mock(), AsyncMock()
    context.read.return_value = first
    await NodeService.Relay(service, None, context)
    code, message = context.abort.call_args.args
    assert code is grpc.StatusCode.INVALID_ARGUMENT
    assert "must be a RelayHello" in message
    service.relays.claim.assert_not_called()


def test_a_login_that_another_browser_has_begun_does_not_reach_the_provider(monkeypatch):
    """Its code would otherwise be redeemed, with only the provider's checks left to refuse it."""
    monkeypatch.setattr(provider, "discover", lambda _: pytest.fail("it has asked the provider"))
    with pytest.raises(PermissionDenied, match="not started in this browser"):
        provider.fetch_claims(Mock(), "mine", "code", provider._derive("state", "other"), 0.0)


async def test_a_write_that_conflicts_is_not_reported_as_done():
    """It is drafted again from a newer snapshot."""
    committer = Mock(_store=AsyncMock(), _response_lease=AsyncMock(return_value=0))
    committer._clock.unix_s.return_value = 1.0
    committer._store.commit.return_value = Conflict(7, ())
    intent = Mock(request_id=an_id(9), method="RemoveSync", request_sha256=bytes(32))
    intent.reply_type = cluster_pb2.RemoveSyncResponse
    draft = Draft((), (Delete(scaling_key(a_key())),), a_snapshot(), RemoveSyncResponse())
    assert await Committer._commit(committer, intent, draft) == _StaleSnapshot(7)
