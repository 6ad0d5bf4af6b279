"""What a failed deployment says about the release of each service."""

from dray.scheduler.features.waits.core.releases import describe_releases
from dray.views import (
    ChangeKind,
    Rollout,
    RolloutState,
    Service,
    ServiceChange,
    SlotState,
    SlotStateCount,
)
from tests.support.builders import a_record, a_service


def describe(kind=ChangeKind.REPLACED, **states):
    """Return the lines for services whose updates have ended in these states."""
    record = a_record(a_service(), revision=2)
    services = {
        name: Service(record, (), 1, state is RolloutState.COMPLETED, Rollout(state, 1, 2))
        for name, state in states.items()
    }
    return describe_releases("shop", [ServiceChange(name, kind, 2) for name in states], services)


def test_a_mixed_project_is_listed_by_release_with_one_command_back():
    """Only the failed service was rolled back."""
    *groups, command = describe(
        web=RolloutState.ROLLED_BACK, worker=RolloutState.COMPLETED, db=RolloutState.PAUSED
    )
    assert groups == ["new release: worker", "update unfinished: db", "previous release: web"]
    assert "`dray revert -p shop` returns db, worker to" in command


def test_a_container_that_never_listens_is_not_the_previous_release():
    """It runs, and no slot counts as updated."""
    record, slots = a_record(a_service(), revision=2), (SlotStateCount(SlotState.RUNNING, 1),)
    web = Service(record, slots, 1, False, Rollout(RolloutState.RUNNING, 1, 2), awaits_ports=True)
    lines = describe_releases("shop", [ServiceChange("web", ChangeKind.REPLACED, 2)], {"web": web})
    assert lines[0] == "update unfinished: web"


def test_no_revert_is_offered_if_all_are_back_or_new():
    """There is nothing to bring back."""
    assert describe(web=RolloutState.ROLLED_BACK) == ["previous release: web"]
    assert describe(ChangeKind.CREATED, web=RolloutState.PAUSED) == []
