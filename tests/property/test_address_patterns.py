"""The proxy's pattern for a network matches exactly that network's addresses."""

import re
from ipaddress import IPv4Address, IPv6Address, ip_network

from hypothesis import given
from hypothesis import strategies as st

from dray.node.features.ingress.core.address_patterns import build_address_pattern

# Zero groups are what "::" abbreviates.
GROUPS = st.lists(st.just(0) | st.integers(0, 0xFFFF), min_size=8, max_size=8)
IPV6 = GROUPS.map(lambda groups: IPv6Address(":".join(f"{group:x}" for group in groups)))


def _list_spellings(address):
    if address.version == 4:
        return [str(address), f"::ffff:{address}"]
    groups = [f"{int.from_bytes(address.packed[i : i + 2]):x}" for i in range(0, 16, 2)]
    abbreviated = (
        f"{':'.join(groups[:start])}::{':'.join(groups[end:])}"
        for start in range(8)
        for end in range(start + 1, 9)
        if set(groups[start:end]) == {"0"}
    )
    return [address.exploded.upper(), ":".join(groups), *abbreviated]


@given(st.integers(0, 2**32 - 1).map(IPv4Address) | IPV6, st.data())
def test_a_pattern_matches_the_addresses_of_its_network(address, data):
    """The candidates differ from one of them in a single bit."""
    length = data.draw(st.integers(0, address.max_prefixlen))
    network = ip_network((address, length), strict=False)
    pattern = re.compile(build_address_pattern([str(network)]), re.IGNORECASE)
    for mask in (0, *(1 << bit for bit in range(address.max_prefixlen))):
        candidate = type(address)(int(address) ^ mask)
        for text in _list_spellings(candidate):
            assert bool(pattern.fullmatch(text)) == (candidate in network), text
