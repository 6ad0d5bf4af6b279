"""Rewrites a transaction that replaces an nftables table, so that it drops no packets.

After a commit, the kernel runs the rules of a deleted base chain until it has removed the hook, but
their verdict maps are already empty. The rules of a flushed chain stop at the commit.
"""

from __future__ import annotations

import re
from typing import Final

__all__ = ["keep_base_chains"]

_MEMBER_PATTERN: Final = re.compile(r"^\t(\S.*)(?:\n\t\t(type \w+ hook ))?", re.MULTILINE)
_OBJECT_PATTERN: Final = re.compile(r"(set|map|chain|ct timeout) (\w+) \{")


def keep_base_chains(transaction: str, table: str, listing: str) -> str:
    """Return a transaction that empties the table where the given one deletes it.

    It is unchanged if there is no table, or if that has flags or objects that dray never writes.

    Args:
        transaction: Deletes the table and defines it again.
        table: Its family and name.
        listing: The output of `nft -s -t list ruleset`.
    """
    _, is_listed, rest = f"\n{listing}".partition(f"\ntable {table} {{")
    if not is_listed:
        return transaction
    sets, chains = [], []
    for line, hook in _MEMBER_PATTERN.findall(rest.partition("\n}\n")[0]):
        if line == "}":
            continue
        if (match := _OBJECT_PATTERN.fullmatch(line)) is None:
            return transaction
        kind, name = match.groups()
        if kind != "chain":
            sets.append(f"delete {kind} {table} {name}")
        elif not hook or f"\nchain {name} {{\n{hook}" not in transaction:
            chains.append(f"delete chain {table} {name}")
    # Rules refer to sets, and both refer to chains.
    emptying = "\n".join((f"flush table {table}", *sets, *chains))
    return transaction.replace(f"delete table {table}", emptying, 1)
