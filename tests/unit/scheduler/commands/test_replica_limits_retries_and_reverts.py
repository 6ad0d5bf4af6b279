"""Impossible requests are refused, and applying a failed service again retries it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.errors import InvalidRequest
from dray.model import (
    NetworkSpec,
    ProjectSpec,
    RestartAction,
    ServiceExtensions,
    ServiceMode,
    ServiceModeKind,
    ServiceRevision,
)
from dray.names import RequestId
from dray.scheduler.commands.core.draft import WriteContext
from dray.scheduler.commands.core.projects import (
    ApplyRequest,
    apply_project,
    has_failed_rollout_or_job,
    revert_service,
    scale_services,
)
from dray.scheduler.commands.core.rules.checks import check_project, check_replica_capacity
from dray.scheduler.store.core.records import (
    ErrorComparison,
    JobVerdict,
    ProjectRecord,
    RolloutVerdict,
)
from dray.views import RolloutState
from tests.support.builders import a_key, a_node, a_record, a_service, a_slot, a_snapshot, an_id


def test_more_replicas_than_the_cluster_has_addresses_are_refused() -> None:
    """The message says how many it holds; a cluster whose nodes are still to join takes any."""
    three = a_snapshot(nodes=[a_node(number) for number in (1, 2, 3)])
    check_replica_capacity(three, "shop", [a_service(replicas=1524)])
    with pytest.raises(
        InvalidRequest, match="99999 replicas of shop/web: the cluster has capacity for 1524"
    ):
        check_replica_capacity(three, "shop", [a_service(replicas=99_999)])
    check_replica_capacity(a_snapshot(), "shop", [a_service(replicas=99_999)])


@pytest.mark.parametrize(
    ("state", "is_failed"),
    [
        (RolloutState.RUNNING, False),
        (RolloutState.COMPLETED, False),
        (RolloutState.PAUSED, True),
        (RolloutState.ROLLED_BACK, True),
    ],
)
def test_only_a_failed_rollout_of_the_current_revision_counts_as_failed(
    state: RolloutState, is_failed: bool
) -> None:
    """When the same is asked for once more; one of an earlier revision is no matter."""
    snapshot = a_snapshot([a_record(revision=2)])
    verdict = RolloutVerdict(a_key(), state, ServiceRevision(1), ServiceRevision(2), 0.0)
    assert (
        has_failed_rollout_or_job(replace(snapshot, rollouts={a_key(): verdict}), a_key())
        is is_failed
    )
    earlier = replace(verdict, to_revision=ServiceRevision(1))
    assert not has_failed_rollout_or_job(replace(snapshot, rollouts={a_key(): earlier}), a_key())


@pytest.mark.parametrize(("exit_code", "is_failed"), [(0, False), (3, True)])
def test_a_job_counts_as_failed_only_with_a_nonzero_exit_code(
    exit_code: int, is_failed: bool
) -> None:
    """One that was done is not."""
    job = a_service(mode=ServiceMode(ServiceModeKind.REPLICATED_JOB, 1))
    verdict = JobVerdict(a_slot(), ServiceRevision(1), exit_code, "")
    snapshot = replace(a_snapshot([a_record(job)]), job_verdicts={a_slot(): verdict})
    assert has_failed_rollout_or_job(snapshot, a_key()) is is_failed


def test_a_stored_spec_can_be_reverted_to_despite_newer_rules() -> None:
    """A network with an option that was refused later can still be reverted to, not be applied."""
    network = NetworkSpec(
        "back", "shop_back", driver_opts=(("com.docker.network.bridge.enable_icc", "false"),)
    )
    project = ProjectSpec("shop", networks=(network,))
    with pytest.raises(InvalidRequest, match="enable_icc"):
        check_project(project)
    old, new = a_record(revision=1), a_record(a_service(replicas=3), revision=2)
    snapshot = replace(
        a_snapshot([new]),
        projects={"shop": ProjectRecord(project)},
        revisions={(a_key(), old.revision): old, (a_key(), new.revision): new},
    )
    draft = revert_service(snapshot, "shop", "web", 1, WriteContext(RequestId(an_id(9)), 1.0))
    assert draft is not None


def test_a_revert_skips_stop_and_start_revisions() -> None:
    """Who reverts wants what ran before the update: neither no replicas nor the same again."""
    old, new = a_service(replicas=2), a_service(replicas=2, image="web:2")
    stopped = replace(new, mode=ServiceMode(replicas=0))
    restarted = replace(new, task=replace(new.task, force=1))
    specs = enumerate((old, new, stopped, new, restarted), start=1)
    kept = [a_record(spec, revision=number) for number, spec in specs]
    snapshot = replace(
        a_snapshot(kept[-1:]),
        projects={"shop": ProjectRecord(ProjectSpec("shop"))},
        revisions={(a_key(), each.revision): each for each in kept},
    )
    draft = revert_service(snapshot, "shop", "web", None, WriteContext(RequestId(an_id(9)), 1.0))
    newest = draft.snapshot_after.services[a_key()]
    assert (newest.reverted_from, newest.spec.mode.replicas) == (1, 2)


@pytest.mark.parametrize("replicas", [1, 2])
@pytest.mark.parametrize("action", [None, RestartAction.REPLACE])
def test_an_apply_starts_the_container_of_a_failed_service_again(action, replicas):
    """So does `docker compose up`; a new container would lack the files outside its mounts."""
    spec = a_service(dray=ServiceExtensions(on_restart=action))
    snapshot = replace(
        a_snapshot([a_record(spec)]), projects={"shop": ProjectRecord(ProjectSpec("shop"))}
    )
    call = WriteContext(RequestId(an_id(9)), 1.0, has_service_failed=lambda _: True)
    wanted = ApplyRequest(ProjectSpec("shop", services=(spec.scaled(replicas),)))
    newest = apply_project(snapshot, wanted, call).snapshot_after.services[a_key()]
    is_kept = action is None
    assert (newest.spec.task == spec.task, newest.awaits_restart(1)) == (is_kept, is_kept)


@pytest.mark.parametrize("state", [RolloutState.PAUSED, RolloutState.ROLLED_BACK])
def test_skipping_the_comparison_keeps_paused_tasks_and_lasts_for_one_release(state):
    """Scaling does not end it, since the update goes on."""
    spec, call = a_service(), WriteContext(RequestId(an_id(9)), 1.0)
    rollout = RolloutVerdict(a_key(), state, 1, 2, comparison=ErrorComparison(suspected_unix_s=1.0))
    snapshot = replace(
        a_snapshot([a_record(spec, revision=2)]),
        projects={"shop": ProjectRecord(ProjectSpec("shop"))},
        rollouts={a_key(): rollout},
    )
    request = ApplyRequest(ProjectSpec("shop", (spec,)), skip_comparison=True)
    snapshot = apply_project(snapshot, request, call).snapshot_after
    snapshot = scale_services(snapshot, "shop", {"web": 5}, call).snapshot_after
    record = snapshot.services[a_key()]
    assert record.skips_comparison
    assert record.spec.keeps_tasks_of(spec) is (state is RolloutState.PAUSED)
    request = ApplyRequest(ProjectSpec("shop", (a_service(image="web:9"),)))
    assert (
        not apply_project(snapshot, request, call).snapshot_after.services[a_key()].skips_comparison
    )
