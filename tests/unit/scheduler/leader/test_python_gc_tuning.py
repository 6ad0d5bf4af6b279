"""Lasting objects are frozen after a long collection, and unfrozen on request."""

from __future__ import annotations

import gc

import pytest

from dray.scheduler.leader.gc_tuning import GC_THRESHOLDS, SLOW_COLLECTION_S, tune_gc, unfreeze_all


class _Ring:
    def __init__(self) -> None:
        self.own = self


@pytest.mark.unmeasured
def test_surviving_objects_are_frozen_after_a_slow_collection() -> None:
    """A short look changes nothing; after a long one nothing is looked at until it is asked for."""
    limits, now_s, step_s = gc.get_threshold(), 0.0, 0.0

    def clock() -> float:
        nonlocal now_s
        now_s += step_s
        return now_s

    end = tune_gc(clock)
    try:
        assert gc.get_threshold() == GC_THRESHOLDS
        gc.collect()
        assert gc.get_freeze_count() == 0
        ring = _Ring()
        step_s = SLOW_COLLECTION_S
        gc.collect()
        assert gc.get_freeze_count() > 0
        del ring
        step_s = 0.0
        assert not any(isinstance(each, _Ring) for each in gc.get_objects())
        unfreeze_all()
        assert gc.get_freeze_count() == 0
        assert gc.collect() > 0
        assert not any(isinstance(each, _Ring) for each in gc.get_objects())
    finally:
        end()
    assert gc.get_threshold() == limits
