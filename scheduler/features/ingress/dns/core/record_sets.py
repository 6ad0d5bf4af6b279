"""Plans the changes that make one name lead to given addresses."""

from __future__ import annotations

import ipaddress
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final

from dray.addresses import is_public_address

DEFAULT_TTL_S: Final = 60  # of new records; the lowest that every provider accepts
ADDRESS_TYPES: Final = ("A", "AAAA")


@dataclass(frozen=True, slots=True)
class RecordSet:
    """The records of one name and type.

    Attributes:
        values: As `normalize_value` returns them; empty: there are none.
        is_ttl_fixed: The provider chooses the TTL.
    """

    values: frozenset[str] = frozenset()
    ttl_s: int = DEFAULT_TTL_S
    is_ttl_fixed: bool = False


@dataclass(frozen=True, slots=True)
class AddressPlan:
    """What to write for one name.

    Attributes:
        changes: The new sets by type, in the order in which they must be written.
        problem: Why records stay that lead to no entry node.
    """

    changes: Mapping[str, RecordSet]
    problem: str = ""


def normalize_value(record_type: str, value: str) -> str:
    """Return the one spelling of a record's value; that of a TXT record is in quotes."""
    if record_type in ADDRESS_TYPES:
        return str(ipaddress.ip_address(value))
    return f'"{value}"' if record_type == "TXT" and not value.startswith('"') else value


def plan_addresses(
    current: Mapping[str, RecordSet], addresses: Collection[str], ttl_s: int
) -> AddressPlan:
    """Plan a name's A and AAAA records; a `ttl_s` of 0 keeps their TTL.

    A name never loses its last address, nor its last IPv4 address: resolvers would remember their
    absence for much longer than the TTL. A public name never gets a private address.
    """
    present = [current[kind] for kind in ADDRESS_TYPES if kind in current]
    known = {*addresses, *(value for records in present for value in records.values)}
    public = set(filter(is_public_address, known))
    ipv4 = {address for address in addresses if ":" not in address}
    ipv6 = {normalize_value("AAAA", address) for address in addresses if ":" in address}
    # A private network often has global IPv6 addresses, so they do not make IPv4 public.
    has_public_ipv4 = any(":" not in address for address in public)
    wanted = {
        "A": frozenset(filter(is_public_address, ipv4) if has_public_ipv4 else ipv4),
        "AAAA": frozenset(filter(is_public_address, ipv6) if public else ipv6),
    }
    problem = ""
    if not any(wanted.values()):
        return AddressPlan({}, "no entry node has a public address")
    if "A" in current and not wanted["A"]:
        del wanted["A"]
        problem = "no entry node has a public IPv4 address"
    sibling = present[0] if present else RecordSet()
    changes = {}
    for kind, values in wanted.items():  # A is first, and only AAAA can become empty
        model = current.get(kind, sibling)
        new_ttl_s = model.ttl_s if model.is_ttl_fixed else ttl_s or model.ttl_s
        new = RecordSet(values, new_ttl_s, model.is_ttl_fixed)
        if new != current.get(kind) and (values or kind in current):
            changes[kind] = new
    return AddressPlan(changes, problem)
