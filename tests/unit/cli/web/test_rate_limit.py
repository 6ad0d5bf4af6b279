"""The limit on attempts from one address."""

from __future__ import annotations

from dray.cli.web.rate_limit import ADDRESSES_MAX, WINDOW_S, RateLimit


def test_attempts_are_allowed_again_after_the_window():
    """Refused ones do not prolong it, and an IPv4 address is the same in both notations."""
    limit = RateLimit(2)
    addresses = ("192.0.2.1", "::ffff:192.0.2.1", "192.0.2.1", "::ffff:192.0.2.2")
    assert [limit.try_acquire(address, 0) for address in addresses] == [True, True, False, True]
    assert not limit.try_acquire("192.0.2.1", WINDOW_S - 1)
    assert limit.try_acquire("192.0.2.1", WINDOW_S)


def test_beyond_the_address_limit_the_oldest_address_is_evicted():
    """So that many addresses neither fill the memory nor lock others out."""
    limit = RateLimit(1)
    assert all(limit.try_acquire(str(number), 0) for number in range(ADDRESSES_MAX + 1))
    assert not limit.try_acquire("1", 0)
    assert limit.try_acquire("0", 0)
