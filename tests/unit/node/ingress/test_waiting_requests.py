"""Which requests go on waiting after a reload of the proxy."""

import re

import pytest

from dray.node.features.ingress.core.upstreams import _match_younger_than


@pytest.mark.parametrize("wait_s", [1, 10, 40, 105, 300])
def test_the_age_regex_matches_only_requests_younger_than_the_wait_limit(wait_s):
    """Caddy gives the age in milliseconds, with or without a fraction."""
    (matcher,) = _match_younger_than(wait_s)["vars_regexp"].values()
    for age_ms in (*range(0, 1_200_000, 500), wait_s * 1_000 - 0.25, wait_s * 1_000 + 0.25):
        assert bool(re.search(matcher["pattern"], str(age_ms))) is (age_ms < wait_s * 1_000)
