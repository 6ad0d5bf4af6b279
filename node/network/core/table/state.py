"""Diffs the desired nftables entries against the last written ones, as one transaction.

`NftTableState` collects *entries* (set and map elements) from owners: a service, a task, the peers.
After applying a transaction the caller calls `mark_written`; after an error it replaces the whole
table with `render_rebuild_transaction`.

If owners want different values for one key (two services publish the same port), the alphabetically
first owner wins until it releases the key.
"""

from __future__ import annotations

import functools
import hashlib
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Set
from typing import Final, NamedTuple

from dray.node.network.core.table.ranges import RANGE_RULES, render_range_chain
from dray.node.network.core.table.ruleset import (
    DNAT_MAP_FAMILIES,
    LIST_PREFIX,
    NETWORK_SET_PREFIX,
    NFT_TABLE_NAME,
    AddressLayout,
    backend_map_commands,
    base_table_commands,
    list_commands,
    list_removal_commands,
    network_group_chain_commands,
    network_removal_commands,
    network_set_commands,
    picker_chain_commands,
)

ELEMENTS_PER_COMMAND: Final = 1_000
# Not a set of the kernel's: its entries are the rules of lists, by name (`list_commands`).
LIST_SHAPES: Final = "lists"
_DEFERRED_SET_NAME: Final = "known"
_NAME_HASH_DIGITS: Final = 12  # 48 bits, so that networks do not share a name by chance

_MEMBER_PATTERN: Final = re.compile(r"^\t(\S.*)(?:\n\t\t(type \w+ hook ))?", re.MULTILINE)
_OBJECT_PATTERN: Final = re.compile(r"(set|map|chain|ct timeout) (\w+) \{")


class NftEntry(NamedTuple):
    """A key of one set or map, as nftables writes it.

    A tuple, for speed: a table has tens of thousands.
    """

    set_name: str
    key: str


NftEntries = Mapping[NftEntry, str]
"""Values by entry; empty text in sets."""
NftChanges = Mapping[NftEntry, str | None]
"""New values by entry; None: removed."""


@functools.lru_cache(maxsize=1_024)  # called for every changed endpoint
def network_set_name(network: str) -> str:
    """Return the set that holds the addresses of a Compose network, by its full name."""
    return f"{NETWORK_SET_PREFIX}{_short_hash(network)}"


def network_group_chain_name(kind: str, networks: Iterable[str]) -> str:
    """Return the chain for containers on exactly these networks; see `register_network_group`."""
    return f"{kind}_{_short_hash(chr(0).join(sorted(networks)))}"


@functools.lru_cache(maxsize=1_024)  # called for every place
def list_name(family: str, key: str) -> str:
    """Return the name of both the chain and the map of a key with many places."""
    return f"{LIST_PREFIX}{family}_{_short_hash(key)}"


def _short_hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:_NAME_HASH_DIGITS]


class NftTableState:
    """The wanted content of dray's table, and the content that was written last."""

    def __init__(self, layout: AddressLayout) -> None:
        """Start empty, with nothing written."""
        self._layout = layout
        self._owner_values_by_entry: dict[NftEntry, dict[str, str]] = {}
        self._effective_values: dict[NftEntry, str] = {}  # the value of the first owner
        self._entries_by_owner: dict[str, dict[NftEntry, str]] = {}
        self._listed_members: dict[str, set[str]] = {}  # of the sets that were asked for
        self._network_sets_by_chain: dict[str, tuple[str, ...]] = {}
        self._range_entries: set[NftEntry] = set()
        self._multi_owner_entries: set[NftEntry] = set()  # wanted by several owners
        self._dirty_entries: dict[NftEntry, None] = {}  # since the last write, in order
        # Left out of a rebuild, for the next write.
        self._deferred_entries: dict[NftEntry, None] = {}
        self._applied_values: dict[NftEntry, str | None] = {}
        self._declared_objects: set[str] = set()
        self._pending_values: dict[NftEntry, str | None] = {}  # changes in the latest transaction
        self._pending_objects: set[str] = set()
        # How many written entries need each network's set and chain, which go with the last one.
        self._use_counts: Counter[str] = Counter()
        self._pending_use_changes: Counter[str] = Counter()

    @property
    def layout(self) -> AddressLayout:
        """The addresses that the table is built around."""
        return self._layout

    def set_owner_entries(self, owner: str, entries: NftEntries) -> None:
        """Replace all entries of an owner; without any it is forgotten."""
        removed = sorted(self._entries_by_owner.get(owner, {}).keys() - entries.keys())
        self.change_owner_entries(owner, {**dict.fromkeys(removed), **entries})

    def change_owner_entries(self, owner: str, changes: NftChanges) -> None:
        """Change some entries of an owner."""
        owned = self._entries_by_owner.setdefault(owner, {})
        for entry, value in changes.items():
            if owned.get(entry) == value:
                continue
            wanted = self._owner_values_by_entry.setdefault(entry, {})
            if value is None:
                del owned[entry], wanted[owner]
            else:
                owned[entry] = wanted[owner] = value
            if wanted:
                self._effective_values[entry] = wanted[min(wanted)]
            else:
                del self._owner_values_by_entry[entry], self._effective_values[entry]
            if len(wanted) > 1:
                self._multi_owner_entries.add(entry)
            else:
                self._multi_owner_entries.discard(entry)
            if (members := self._listed_members.get(entry.set_name)) is not None:
                (members.add if wanted else members.discard)(entry.key)
            if entry.set_name == RANGE_RULES:
                (self._range_entries.add if wanted else self._range_entries.discard)(entry)
            self._dirty_entries[entry] = None
        if not owned:
            del self._entries_by_owner[owner]

    def has_entries(self, owner: str) -> bool:
        """Return whether an owner has entries."""
        return owner in self._entries_by_owner

    def owners(self) -> frozenset[str]:
        """Return the owners that have entries."""
        return frozenset(self._entries_by_owner)

    def register_network_group(self, kind: str, networks: tuple[str, ...]) -> str:
        """Return the chain for containers on these Compose networks; it exists while it is used.

        Set the entries that lead to it before the next write.

        Args:
            kind: "to" (who may reach them) or "ask" (which services they may reach).
            networks: Full names.
        """
        name = network_group_chain_name(kind, networks)
        self._network_sets_by_chain[name] = tuple(
            network_set_name(network) for network in sorted(networks)
        )
        return name

    def conflicting_entries(self) -> dict[NftEntry, tuple[str, ...]]:
        """Return every entry that owners want with different values, with the owners in order."""
        owners_by_entry = {
            entry: self._owner_values_by_entry[entry] for entry in self._multi_owner_entries
        }
        return {
            entry: tuple(sorted(wanted))
            for entry, wanted in owners_by_entry.items()
            if len(set(wanted.values())) > 1
        }

    def get_value(self, entry: NftEntry) -> str | None:
        """Return the value that an entry should have; None: it should not exist."""
        return self._effective_values.get(entry)

    def list_set_members(self, names: Iterable[str]) -> dict[str, set[str]]:
        """Return the keys that some sets should have, by name."""
        members: dict[str, set[str]] = {name: set() for name in names}
        if members.keys() != self._listed_members.keys():
            for name, key in self._effective_values:
                if name in members:
                    members[name].add(key)
            self._listed_members = members
        return {name: keys.copy() for name, keys in self._listed_members.items()}

    def render_update_transaction(self) -> str:
        """Return the transaction from what was last written to what is wanted; empty: nothing."""
        return self._diff_commands(self._dirty_entries)

    def render_rebuild_transaction(self, layout: AddressLayout | None = None) -> str:
        """Return the transaction that replaces the whole table, whatever is there.

        The set `known` is left to the next `render_update_transaction`: it has half of the
        elements, and packets pass without it.

        Args:
            layout: New addresses to build it around; None: the same ones.
        """
        self._layout = layout or self._layout
        self._applied_values, self._declared_objects, self._use_counts = {}, set(), Counter()
        self._deferred_entries = {
            entry: None
            for entry in self._owner_values_by_entry
            if entry.set_name == _DEFERRED_SET_NAME
        }
        self._dirty_entries = {
            entry: None
            for entry in self._owner_values_by_entry
            if entry.set_name != _DEFERRED_SET_NAME
        }
        return (
            "\n".join(base_table_commands(self._layout))
            + "\n"
            + self._diff_commands(self._dirty_entries)
        )

    def _diff_commands(self, entries: Iterable[NftEntry]) -> str:
        deletions: defaultdict[str, list[str]] = defaultdict(list)
        additions: defaultdict[str, list[str]] = defaultdict(list)
        sent: dict[NftEntry, str | None] = {}
        lists: list[str] = []
        removed_lists: list[str] = []
        use_changes: Counter[str] = Counter()
        has_range_changed = False
        applied, served = self._applied_values, self._effective_values
        for entry in entries:  # tens of thousands
            old, wanted = applied.get(entry), served.get(entry)
            if old == wanted:
                continue
            name, key = entry
            sent[entry] = wanted
            if name == RANGE_RULES:
                has_range_changed = True
                continue
            if name == LIST_SHAPES:
                if wanted is None:
                    removed_lists += list_removal_commands(key)
                else:
                    lists += list_commands(key, wanted, is_new=old is None)
                continue
            if name.startswith(NETWORK_SET_PREFIX):
                use_changes[name] += (old is None) - (wanted is None)
            elif old or wanted:
                for value, change in ((old, -1), (wanted, 1)):
                    for used in self._list_group_objects(value):
                        use_changes[used] += change
            if old is not None:
                deletions[name].append(f"{key} : {old}" if old else key)
            if wanted is not None:
                additions[name].append(f"{key} : {wanted}" if wanted else key)
        self._pending_values, self._pending_objects = sent, set()
        self._pending_use_changes = use_changes
        if not sent:
            return ""
        lines = lists + self._declare_missing_objects(additions.keys())
        lines += _element_commands("delete", deletions)
        lines += _element_commands("add", additions)
        if has_range_changed:
            lines += render_range_chain({entry.key: served[entry] for entry in self._range_entries})
        lines += removed_lists + network_removal_commands(self._list_unused_objects())
        return "\n".join(lines) + "\n"

    def _list_group_objects(self, value: str | None) -> tuple[str, ...]:
        """Return the network group's chain that a value leads to, and its sets."""
        chain = (value or "").removeprefix("goto ")
        sets = self._network_sets_by_chain.get(chain)
        return () if sets is None else (chain, *sets)

    def _list_unused_objects(self) -> set[str]:
        """Return the networks' sets and chains whose last entries the latest transaction drops."""
        changes = self._pending_use_changes.items()
        return {name for name, change in changes if self._use_counts[name] + change == 0}

    def mark_written(self) -> None:
        """Record that the latest transaction was applied."""
        self._declared_objects |= self._pending_objects
        unused = self._list_unused_objects()
        self._declared_objects -= unused
        self._use_counts.update(self._pending_use_changes)
        self._pending_use_changes = Counter()
        for name in unused:
            del self._use_counts[name]
        # An owner that has lost a conflict needs its chain when it inherits the entry.
        waiting = {
            value.removeprefix("goto ")
            for entry in self._multi_owner_entries
            for value in self._owner_values_by_entry[entry].values()
        }
        for name in self._network_sets_by_chain.keys() - self._use_counts.keys() - waiting:
            del self._network_sets_by_chain[name]
        self._applied_values |= self._pending_values
        for entry in [entry for entry, value in self._pending_values.items() if value is None]:
            del self._applied_values[entry]
        self._dirty_entries, self._deferred_entries = self._deferred_entries, {}
        self._pending_values, self._pending_objects = {}, set()

    def _declare_missing_objects(self, names: Set[str]) -> list[str]:
        lines: list[str] = []
        for name, commands in self._referenced_objects(names, set(self._pending_values.values())):
            if name not in self._declared_objects and name not in self._pending_objects:
                self._pending_objects.add(name)
                lines += commands
        return lines

    def _referenced_objects(
        self, names: Set[str], values: Set[str | None]
    ) -> list[tuple[str, list[str]]]:
        """Return the sets, maps and chains that entries refer to, with the commands that add them.

        Args:
            names: Sets and maps that get elements.
        """
        targets = {
            value.removeprefix("goto ")
            for value in values
            if value is not None and value.startswith("goto ")
            if not value.startswith(f"goto {LIST_PREFIX}")
        }
        networks = {n for n in names if n.startswith(NETWORK_SET_PREFIX)}
        networks |= {n for target in targets for n in self._network_sets_by_chain.get(target, ())}
        structures = [(name, network_set_commands(name)) for name in sorted(networks)]
        structures += [
            (target, network_group_chain_commands(target, self._network_sets_by_chain[target]))
            for target in sorted(targets & self._network_sets_by_chain.keys())
        ]
        pickers = [
            _parse_picker_name(target)
            for target in sorted(targets - self._network_sets_by_chain.keys())
        ]
        places = {(family, place) for family, count, _ in pickers for place in range(count)}
        places |= {place for name in names if (place := _parse_backend_map_name(name)) is not None}
        structures += [
            (f"{family}_{place}", backend_map_commands(family, place))
            for family, place in sorted(places)
        ]
        structures += [
            (target, picker_chain_commands(family, count, is_sticky=is_sticky))
            for target, (family, count, is_sticky) in zip(
                sorted(targets - self._network_sets_by_chain.keys()), pickers, strict=True
            )
        ]
        return structures


def _parse_picker_name(name: str) -> tuple[str, int, bool]:
    family, kind, count = name.split("_")
    assert family in DNAT_MAP_FAMILIES, name
    return family, int(count), kind == "stick"


def _parse_backend_map_name(name: str) -> tuple[str, int] | None:
    """Return the arguments of `backend_map_name`; None: it is another set."""
    family, _, place = name.partition("_")
    return (family, int(place)) if family in DNAT_MAP_FAMILIES else None


def _element_commands(verb: str, elements: Mapping[str, list[str]]) -> list[str]:
    return [
        f"{verb} element ip {NFT_TABLE_NAME} {name} "
        f"{{ {', '.join(keys[at : at + ELEMENTS_PER_COMMAND])} }}"
        for name, keys in elements.items()
        for at in range(0, len(keys), ELEMENTS_PER_COMMAND)
    ]


# ---- replacement ---------------------------------------------------------------------------------
# Rewrites a transaction that replaces an nftables table, so that it drops no packets. After a
# commit, the kernel runs the rules of a deleted base chain until it has removed the hook, but their
# verdict maps are already empty. The rules of a flushed chain stop at the commit.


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
