"""Cached answers are dropped exactly when events invalidate them."""

from __future__ import annotations

from typing import Final

import pytest

from dray.node.runtime.docker.core.inspect_cache import CACHED_CONTAINERS_MAX, InspectCache
from dray.node.runtime.interface import Container, ContainerState, RuntimeEvent, RuntimeEventKind

K: Final = RuntimeEventKind
CHANGES: Final = (K.DIED, K.OOM, K.HEALTH, K.REMOVED)
ALL: Final = (K.CREATED, K.STARTED, *CHANGES)


def container(state: ContainerState = ContainerState.RUNNING, container_id: str = "a") -> Container:
    """Return a container in a state."""
    return Container(container_id, "web", None, state)


def event(kind: RuntimeEventKind, container_id: str = "a") -> RuntimeEvent:
    """Return an event of a container."""
    return RuntimeEvent(kind, container_id, None, 1.0)


def seen(cache: InspectCache, what: Container) -> None:
    """Let a question be asked and answered."""
    cache.store(cache.current_sequence(), 10.0, what)


def test_a_cached_response_is_used_within_its_max_age() -> None:
    """How old it may be is said by whoever takes it."""
    cache = InspectCache()
    assert cache.get_if_fresh("a", 0.0) is None
    seen(cache, container())
    assert cache.get_if_fresh("a", 10.0) == container()
    assert cache.get_if_fresh("a", 10.1) is None
    assert cache.get_if_fresh("b", 0.0) is None


@pytest.mark.parametrize("kind", CHANGES)
@pytest.mark.parametrize("is_under_way", [False, True])
def test_a_container_event_invalidates_its_cached_response(
    kind: RuntimeEventKind, is_under_way: bool
) -> None:
    """Whether the event comes after the answer or while it is under way; others' events do not."""
    cache = InspectCache()
    asked = cache.current_sequence()
    cache.invalidate_for_event(event(kind, "b"))
    if is_under_way:
        cache.invalidate_for_event(event(kind))
    cache.store(asked, 10.0, container())
    if not is_under_way:
        assert cache.get_if_fresh("a", 0.0) == container()
        cache.invalidate_for_event(event(kind))
    assert cache.get_if_fresh("a", 0.0) is None
    seen(cache, container())
    assert cache.get_if_fresh("a", 0.0) == container()


@pytest.mark.parametrize("kind", [K.CREATED, K.STARTED])
def test_a_start_event_invalidates_a_cached_created_but_not_a_running_state(
    kind: RuntimeEventKind,
) -> None:
    """The event of a start comes after the answer to it; of what does not run yet it is news."""
    cache = InspectCache()
    seen(cache, container())
    cache.invalidate_for_event(event(kind))
    assert cache.get_if_fresh("a", 0.0) == container()
    seen(cache, container(ContainerState.CREATED))
    cache.invalidate_for_event(event(kind))
    assert cache.get_if_fresh("a", 0.0) is None


def test_lost_events_invalidate_the_whole_cache() -> None:
    """Neither what was said before events were lost, nor what was asked before, holds."""
    cache = InspectCache()
    seen(cache, container())
    asked = cache.current_sequence()
    cache.invalidate_all()
    assert cache.get_if_fresh("a", 0.0) is None
    cache.store(asked, 10.0, container())
    assert cache.get_if_fresh("a", 0.0) is None
    seen(cache, container())
    assert cache.get_if_fresh("a", 0.0) == container()


def test_the_oldest_cached_responses_are_evicted() -> None:
    """The oldest answers go, and an answer that took very long is not trusted."""
    cache = InspectCache()
    for number in range(CACHED_CONTAINERS_MAX + 1):
        seen(cache, container(container_id=str(number)))
    assert cache.get_if_fresh("0", 0.0) is None
    assert cache.get_if_fresh(str(CACHED_CONTAINERS_MAX), 0.0) is not None
    asked = cache.current_sequence()
    cache.invalidate_for_event(event(K.DIED))
    for _ in range(10_000):
        cache.invalidate_for_event(event(K.STARTED, "b"))
    cache.store(asked, 10.0, container())
    assert cache.get_if_fresh("a", 0.0) is None
