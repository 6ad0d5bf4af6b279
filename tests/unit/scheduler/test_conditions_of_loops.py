"""The scheduler's loops and handlers act only when that is due."""

from unittest.mock import Mock

import pytest

from dray.errors import NotFound, NotLeader
from dray.scheduler.commands.core.draft import WriteContext
from dray.scheduler.features.upgrades.feature import PRUNE_INTERVAL_S, UpgradeService
from dray.scheduler.features.volumes.core.lost_writes import dismiss_lost_writes
from tests.support.builders import a_snapshot, an_id


class LoopEnded(Exception):
    """Ends a loop that runs for ever."""


async def test_unchanged_bundles_are_pruned_only_when_that_is_due():
    """The loop wakes up for every write to the store."""
    service, times_s = Mock(), [0.0, 1.0, 2.0, PRUNE_INTERVAL_S]

    async def wait(*_):
        times_s.pop(0)
        if not times_s:
            raise LoopEnded

    clock = Mock(monotonic_s=lambda: times_s[0], unix_s=lambda: times_s[0])
    mirror = Mock(snapshot=a_snapshot(), sleep_until_next_poll=wait)
    service._environment = Mock(clock=clock, mirror=mirror)
    with pytest.raises(LoopEnded):
        await UpgradeService.sync_bundles(service)
    assert [call.args[-1] for call in service._bundles.prune.call_args_list] == [
        0,
        PRUNE_INTERVAL_S,
    ]


def test_an_upgrade_is_not_served_before_the_leader_has_started_its_loop():
    """The client retries this error."""
    with pytest.raises(NotLeader):
        UpgradeService._leading.fget(Mock(_loop=None))


def test_dismissing_lost_writes_fails_if_there_are_none():
    """A misspelled project would otherwise seem to have been dealt with."""
    with pytest.raises(NotFound, match="no lost writes"):
        dismiss_lost_writes(a_snapshot(), "shop", "", WriteContext(an_id(9), 0.0))
