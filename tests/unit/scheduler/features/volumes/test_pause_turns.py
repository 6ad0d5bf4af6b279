"""The projects of a node pause one after the other, and none can hold up the rest."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest

from dray.model import AttemptReport, AttemptState, Availability
from dray.scheduler.features.volumes.core.intents import explain_premature_conversion
from dray.scheduler.features.volumes.core.pause_turns import (
    IMAGE_WAIT_MAX_S,
    TURN_MAX_S,
    WAIT_MAX_S,
    PauseTurns,
)
from dray.scheduler.state.image_traffic import SPARE_DELAY_MAX_S, ImageTraffic
from tests.support.builders import a_slot, a_task
from tests.unit.scheduler.features.volumes.builders import (
    N1,
    N2,
    cluster,
    group_of,
    service,
    with_node,
    with_record,
)

TASK = a_task(1, a_slot(1, "db"))


def may_blog_pause(view, *, now_s=1.0, waited_s=0.0, node=N1):
    """Return whether another project may pause, after shop has taken the turn of n1 at 0 s."""
    shop, turns = group_of(view), PauseTurns()
    volumes = tuple(
        replace(volume, pin=replace(volume.pin, project="blog", node_id=node))
        for volume in shop.volumes
    )
    blog = replace(shop, volumes=volumes)
    assert turns.take(view, [shop, blog], shop, 0.0, 0.0)
    assert turns.take(view, [shop, blog], shop, 0.5, 0.0), "its other volumes pause with it"
    return turns.take(view, [shop, blog], blog, now_s, waited_s)


@pytest.mark.parametrize(
    ("state", "may_pause"), [(AttemptState.STARTING, False), (AttemptState.RUNNING, True)]
)
def test_the_next_project_waits_until_the_last_one_serves_again(state, may_pause):
    """Starting takes as much of a node as copying."""
    view = cluster(service(), tasks={2: [TASK]})
    attempts = {TASK.task_id: AttemptReport(TASK.task_id, 1, state)}
    view = replace(view, observed=replace(view.observed, attempts=attempts))
    assert may_blog_pause(view) == may_pause


@pytest.mark.parametrize(
    "options", [{"now_s": TURN_MAX_S}, {"waited_s": WAIT_MAX_S}, {"node": N2}], ids=str
)
def test_a_project_that_stays_down_delays_only_its_node_and_not_for_long(options):
    """The service of shop has no task."""
    assert not may_blog_pause(cluster(service()))
    assert may_blog_pause(cluster(service()), **options)


def test_the_projects_of_a_host_that_shuts_down_pause_together():
    """They share one budget."""
    view = cluster(service())
    info = replace(view.observed.nodes[N1].info, is_shutting_down=True)
    assert may_blog_pause(with_node(view, N1, info=info))


def test_a_pause_waits_for_the_copy_of_an_image_but_not_for_long_or_in_a_shutdown():
    """An engine that exports gigabytes takes the disk and the processors."""

    def may_pause(view, waited_s):
        group = group_of(view)
        return PauseTurns().take(view, [group], group, 0.0, waited_s, is_copying_image=True)

    view = cluster(service())
    assert not may_pause(view, 0.0)
    assert may_pause(view, IMAGE_WAIT_MAX_S)
    info = replace(view.observed.nodes[N1].info, is_shutting_down=True)
    assert may_pause(with_node(view, N1, info=info), 0.0)


def test_a_node_copies_an_image_while_it_exports_it_or_its_bytes_arrive():
    """A pull from a registry that does not respond costs nothing."""
    traffic = ImageTraffic()
    with traffic.track_export(N1, "image", bool), traffic.track_arrival(N2, "shop", "db") as pull:
        assert (traffic.is_copying([N1]), traffic.is_copying([N2])) == (True, False)
        pull.done_bytes = 1
        assert traffic.is_copying([N2])
    assert not traffic.is_copying([N1, N2])


def test_a_pause_does_not_wait_for_an_image_that_leaves_over_a_slow_link():
    """It would delay the volume's first replica, and gain nothing."""
    traffic = ImageTraffic()
    with traffic.track_export(N1, "image", lambda: True):
        assert not traffic.is_copying([N1])


@pytest.mark.parametrize(
    ("node", "until_s", "waited_s"), [(N1, 15, 15), (N2, 15, 0), (N1, 999, SPARE_DELAY_MAX_S)]
)
async def test_a_spare_copy_waits_for_the_pauses_of_its_nodes_but_not_forever(
    node, until_s, waited_s
):
    """Otherwise a conversion that keeps failing would leave other projects without a failover."""
    now_s = [0.0]

    async def sleep(seconds):
        now_s[0] += seconds

    traffic = ImageTraffic()
    traffic.note_pause([node], until_s)
    await traffic.wait_for_pauses(SimpleNamespace(monotonic_s=lambda: now_s[0], sleep=sleep), [N1])
    assert now_s == [waited_s]


def test_a_replicated_volume_on_a_drained_node_waits_for_no_conversion():
    """That reason would be reported as the volume's problem."""
    view = with_record(cluster(service(), tasks={1: [TASK]}), N1, availability=Availability.DRAIN)
    assert explain_premature_conversion(view, group_of(view)) == ""
