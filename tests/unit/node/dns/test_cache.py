"""Cached answers are sent in turn, dropped when they change, and bounded."""

from __future__ import annotations

from dray.node.dns.core.cache import VARIANTS_BYTES_MAX, ResponseCache
from dray.node.dns.core.resolver import EncodedResponse
from dray.node.dns.core.zone import HOST_CLIENT
from tests.support.clusters.dns import an_asker

SHOP = an_asker("shop")
BLOG = an_asker("blog")


def an_answer(
    *variants: bytes, keys: tuple[str, ...] = ("web.shop",), brief: bool = False
) -> EncodedResponse:
    """Return an answer of these variants; each gets an id in front."""
    return EncodedResponse(
        tuple(b"ID" + each for each in variants or (b"x",)), frozenset(keys), brief
    )


def test_cached_response_variants_are_served_round_robin() -> None:
    """Each variant is sent in turn, without its id."""
    cache = ResponseCache()
    cache.put(SHOP, b"q", an_answer(b"1", b"2"))
    sent = cache.get_response_table(SHOP)[b"q"]
    assert [next(sent) for _ in range(5)] == [b"1", b"2", b"1", b"2", b"1"]


def test_each_client_has_its_own_cache() -> None:
    """An answer for one asker is not another's."""
    cache = ResponseCache()
    cache.put(SHOP, b"q", an_answer())
    assert b"q" not in cache.get_response_table(BLOG)
    assert b"q" in cache.get_response_table(SHOP)


def test_a_changed_key_invalidates_only_dependent_answers() -> None:
    """A changed key drops what depends on it, in a table that is in use, and nothing else."""
    cache = ResponseCache()
    table = cache.get_response_table(SHOP)
    cache.put(SHOP, b"1", an_answer(keys=("a", "b")))
    cache.put(SHOP, b"2", an_answer(keys=("b",)))
    cache.put(SHOP, b"3", an_answer(keys=("c",)))
    cache.invalidate_zone_keys(["b", "nothing"])
    assert list(table) == [b"3"]
    cache.invalidate_zone_keys(["c"])
    assert (list(table), cache.size_bytes, len(cache)) == ([], 0, 0)
    cache.put(SHOP, b"4", an_answer())
    assert list(table) == [b"4"]


def test_invalidation_omits_precomputed_answers_that_nobody_has_fetched() -> None:
    """An answer that was made ahead counts from the first time that somebody gets it."""
    cache = ResponseCache()
    table = cache.get_response_table(SHOP)
    cache.put(SHOP, b"1", an_answer())
    cache.put(SHOP, b"2", an_answer(b"1", b"2"), is_ahead=True)
    cache.put(SHOP, b"3", an_answer(), is_ahead=True)
    assert [next(table[b"2"]) for _ in range(3)] == [b"1", b"2", b"1"]
    assert sorted(cache.invalidate_zone_keys(["web.shop"])) == [(SHOP, b"1"), (SHOP, b"2")]
    assert cache.is_response_missing(SHOP, b"1")
    assert not cache.is_response_missing(BLOG, b"1")  # it is not known
    cache.put(SHOP, b"1", an_answer(), is_ahead=True)
    assert not cache.is_response_missing(SHOP, b"1")
    assert cache.invalidate_zone_keys(["web.shop"]) == []


def test_short_lived_answers_expire_after_a_second() -> None:
    """A brief answer goes with the next second; the others stay."""
    cache = ResponseCache()
    cache.put(SHOP, b"1", an_answer(brief=True))
    cache.put(SHOP, b"2", an_answer())
    cache.drop_short_lived()
    assert list(cache.get_response_table(SHOP)) == [b"2"]


def test_an_uncacheable_response_is_not_stored() -> None:
    """An answer to a query that never comes again is not kept."""
    cache = ResponseCache()
    cache.put(SHOP, b"1", EncodedResponse((b"IDx",), is_cacheable=False))
    assert len(cache) == 0


def test_a_clients_oldest_answers_are_evicted_at_its_limit() -> None:
    """One asker's answers are bounded; the oldest go."""
    cache = ResponseCache(answers_per_asker_max=2)
    for query in (b"1", b"2", b"3"):
        cache.put(SHOP, query, an_answer())
    assert list(cache.get_response_table(SHOP)) == [b"2", b"3"]


def test_the_byte_limit_evicts_from_the_largest_client() -> None:
    """When bytes run out, the asker that has most loses its oldest answers; the other keeps its."""
    cache = ResponseCache(bytes_max=20_000)
    cache.put(BLOG, b"q", an_answer())
    for number in range(100):
        cache.put(SHOP, b"%d" % number, an_answer(b"x" * 500))
        assert cache.size_bytes <= 20_000
    assert b"q" in cache.get_response_table(BLOG)
    assert 5 < len(cache.get_response_table(SHOP)) < 30
    assert b"99" in cache.get_response_table(SHOP)


def test_variants_of_one_answer_are_limited_in_size() -> None:
    """Of an answer with many large variants only as many are kept as one answer may take."""
    cache = ResponseCache()
    cache.put(SHOP, b"q", an_answer(*(bytes(20_000) for _ in range(64))))
    assert cache.size_bytes < VARIANTS_BYTES_MAX + 2_000


def test_a_newer_answer_replaces_the_older_one() -> None:
    """A newer answer to the same query replaces the older one and its keys."""
    cache = ResponseCache()
    cache.put(SHOP, b"q", an_answer(b"old", keys=("a",)))
    size = cache.size_bytes
    cache.put(SHOP, b"q", an_answer(b"new", keys=("b",)))
    assert cache.size_bytes == size
    cache.invalidate_zone_keys(["a"])
    assert next(cache.get_response_table(SHOP)[b"q"]) == b"new"


def test_answers_of_departed_clients_are_freed() -> None:
    """Who asks no more loses its answers, and the room they took."""
    cache = ResponseCache()
    cache.put(SHOP, b"q", an_answer())
    cache.put(HOST_CLIENT, b"q", an_answer())
    cache.retain_clients([HOST_CLIENT])
    assert len(cache) == 1
    cache.retain_clients([])
    assert cache.size_bytes == 0
    assert b"q" not in cache.get_response_table(SHOP)
