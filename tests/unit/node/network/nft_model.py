"""A small model of nftables: applies or rejects what `NftTableState` writes, like the kernel."""

from __future__ import annotations

import re
from dataclasses import dataclass, field

ELEMENT = re.compile(r"(add|delete) element ip dray (\S+) \{ (.*) \}")
ADDED = re.compile(r"(add|flush) (map|set|chain) ip dray (\S+)")
DELETED = re.compile(r"delete (map|set|chain) ip dray (\S+)")
LIST_RULE = re.compile(r"mod (\d+) map @(\w+)(?: : (\d+))?")
RULE = re.compile(r"add rule ip dray (\S+) (.*)")
SKELETON = re.compile(r"^(map|set|chain) (\S+) \{")
REFERENCE = re.compile(r"(?:goto (\w+)|@(\w+))")


@dataclass
class Nft:
    """What the table holds."""

    elements: dict[str, dict[str, str]] = field(default_factory=dict)
    chains: dict[str, list[str]] = field(default_factory=dict)

    def carry_out(self, text: str) -> None:
        """Carry out a transaction."""
        for line in text.splitlines():
            if line == "delete table ip dray":
                self.elements, self.chains = {}, {}
            elif match := SKELETON.match(line):
                self._declare(match[1], match[2])
            elif match := ELEMENT.fullmatch(line):
                for element in match[3].split(", "):
                    self._element(match[1], match[2], element)
            elif match := ADDED.match(line):
                self._declare(match[2], match[3], is_flushed=match[1] == "flush")
            elif match := DELETED.fullmatch(line):
                self._delete(match[1], match[2])
            elif match := RULE.fullmatch(line):
                self._check(match[2])
                self.chains[match[1]].append(match[2])

    def list_targets(self, family: str, key: str) -> list[str]:
        """Return where packets for a key go, by place."""
        chain = self.elements[f"{family}s"].get(key, "goto none_0").removeprefix("goto ")
        if not chain.startswith("list_"):
            places = range(int(chain.rpartition("_")[2]))
            return [self.elements[f"{family}_{place}"][key] for place in places]
        (rule,) = self.chains[chain]
        ((count, name, port),) = LIST_RULE.findall(rule)
        addresses = [self.elements[name][str(place)] for place in range(int(count))]
        return [f"{address} . {port}" if port else address for address in addresses]

    def _delete(self, kind: str, name: str) -> None:
        del (self.chains if kind == "chain" else self.elements)[name]
        users = [rule for rules in self.chains.values() for rule in rules]
        users += [value for values in self.elements.values() for value in values.values()]
        reference = f"goto {name}" if kind == "chain" else f"@{name}"
        assert not any(reference in user for user in users), f"{name} is in use"

    def _declare(self, kind: str, name: str, *, is_flushed: bool = False) -> None:
        if kind == "chain":
            rules = self.chains.setdefault(name, [])
            if is_flushed:
                rules.clear()
        else:
            self.elements.setdefault(name, {})

    def _element(self, verb: str, name: str, element: str) -> None:
        key, _, value = element.partition(" : ")
        if verb == "delete":
            assert self.elements[name].pop(key) == value, f"{name} has another {key}"
        else:
            assert self.elements[name].get(key, value) == value, f"{key} is in {name} already"
            self._check(value)
            self.elements[name][key] = value

    def _check(self, text: str) -> None:
        for chain, held in REFERENCE.findall(text):
            assert not chain or chain in self.chains, f"no chain {chain}"
            assert not held or held in self.elements, f"no set {held}"
