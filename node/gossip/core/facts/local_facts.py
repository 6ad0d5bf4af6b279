"""Publishes this node's own gossip facts, assigning versions and enforcing size limits.

Only a node writes its own facts, so one counter per daemon boot versions all writes. If a deleted
fact reappears after its tombstone expired, its owner deletes it again on receiving it.
"""

from __future__ import annotations

from typing import Final

from dray.model import FACTS_BYTES_MAX, Fact, FactKey, FactVersion
from dray.names import NodeId
from dray.node.gossip.core.facts.packing import FACT_VALUE_BYTES_MAX
from dray.node.gossip.core.facts.store import FactStore, MergeResult, fact_size_bytes
from dray.node.gossip.core.interface import FactRefused, PublishFact
from dray.node.gossip.core.wire.messages import FACT_NAME_BYTES_MAX

FACT_VERSION_MAX: Final = 2**63 - 1


class LocalFactPublisher:
    """The writer of one node's facts during one daemon boot."""

    def __init__(self, store: FactStore, node_id: NodeId, life: int) -> None:
        self._store = store
        self._node_id = node_id
        self._boot_number = life
        self._last_version = 0
        self._refused_by_name: dict[str, PublishFact] = {}  # they may fit later

    def make_fact_key(self, name: str) -> FactKey:
        """Return the key of this node's fact of that name."""
        return FactKey(self._node_id, name)

    def resume_from_stored_version(self) -> None:
        """Continue from the newest version that the store has of this node's facts."""
        facts = self._store.get_node_facts(self._node_id).facts.values()
        self._last_version = max(
            (fact.version.version for fact in facts), default=self._last_version
        )

    def publish(self, command: PublishFact, now_s: float) -> Fact | FactRefused | None:
        """Write a fact; return it to be sent, None if nothing changes, or why it is refused."""
        self._refused_by_name.pop(command.name, None)
        written = self._try_publish(command, now_s)
        if isinstance(written, FactRefused):
            self._refused_by_name[command.name] = command
        return written

    def retry_refused_facts(self, now_s: float) -> list[Fact]:
        """Retry refused publications; return the facts that now fit, to be sent."""
        results = [
            self.publish(command, now_s) for command in tuple(self._refused_by_name.values())
        ]
        return [result for result in results if isinstance(result, Fact)]

    def _try_publish(self, command: PublishFact, now_s: float) -> Fact | FactRefused | None:
        node_facts = self._store.get_node_facts(self._node_id)
        old = node_facts.facts.get(command.name)
        old_value = old.value if old is not None else None
        if old_value == command.value:
            return None
        old_bytes = fact_size_bytes(command.name, old_value) if old_value is not None else 0
        reason = check_fact_limits(command, node_facts.size_bytes - old_bytes)
        if reason:
            return FactRefused(command.name, reason)
        return self._store_fact(command.name, command.value, self._last_version + 1, now_s)

    def override_stale_fact(self, fact: Fact, now_s: float) -> Fact | None:
        """Override a received newer version of one of this node's facts with a still newer one."""
        version = fact.version
        if version.life != self._boot_number or version.version >= FACT_VERSION_MAX:
            return None  # from another daemon with this id, or forged: cannot be outranked
        old = self._store.get_node_facts(self._node_id).facts.get(fact.key.name)
        value = old.value if old is not None else None
        return self._store_fact(
            fact.key.name, value, max(self._last_version, version.version) + 1, now_s
        )

    def _store_fact(self, name: str, value: bytes | None, version: int, now_s: float) -> Fact:
        self._last_version = version
        fact = Fact(FactKey(self._node_id, name), FactVersion(self._boot_number, version), value)
        merged = self._store.merge(fact, now_s)
        assert merged is MergeResult.TAKEN, f"a node's own new value was {merged.name}"
        return fact


def check_fact_limits(command: PublishFact, others_bytes: int) -> str:
    """Return the limit that a publication would exceed, or an empty string."""
    name_bytes = len(command.name.encode())
    if not 0 < name_bytes <= FACT_NAME_BYTES_MAX:
        return f"its name has {name_bytes} bytes, allowed are 1 to {FACT_NAME_BYTES_MAX}"
    if command.value is None:
        return ""
    if len(command.value) > FACT_VALUE_BYTES_MAX:
        return f"its value has {len(command.value)} bytes; the limit is {FACT_VALUE_BYTES_MAX}"
    total_bytes = others_bytes + fact_size_bytes(command.name, command.value)
    if total_bytes > FACTS_BYTES_MAX:
        return f"all facts would take {total_bytes} bytes; the limit is {FACTS_BYTES_MAX}"
    return ""
