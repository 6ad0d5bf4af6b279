"""Follows a service's endpoints change by change, so that work does not grow with the service.

`diff_endpoints` finds what changed between two views of gossip, `EndpointSlots` applies that to a
reader's copy, and each `DerivedSet` of the reader follows the slots that changed. The unit is the
slot, because the tasks of a slot compete for its traffic (`usable_endpoints.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator, KeysView, Mapping
from typing import TypeAlias

from dray.model import Endpoint, EndpointView, NodeEndpoints
from dray.names import NodeId, TaskId

EndpointKey: TypeAlias = tuple[int, NodeId, TaskId]
"""Slot, node and task; also the order of a service's endpoints."""
EndpointChanges: TypeAlias = Mapping[EndpointKey, EndpointView | None]
"""New and changed endpoints; None: removed."""
Slot: TypeAlias = tuple[EndpointView, ...]
"""The endpoints of one slot, in order."""


def diff_endpoints(
    before: Mapping[NodeId, NodeEndpoints], after: Mapping[NodeId, NodeEndpoints]
) -> EndpointChanges:
    """Return the changes between two results of `FactView.endpoints_by_node`."""
    changes: dict[EndpointKey, EndpointView | None] = {}
    for node_id in {**before, **after}:
        old, new = before.get(node_id), after.get(node_id)
        if old == new:  # quick, since views share what did not change
            continue
        previous, current = _index_tasks(old), _index_tasks(new)
        for slot, task_id in previous.keys() - current.keys():
            changes[slot, node_id, task_id] = None
        if new is None:
            continue
        if old is not None and old[1:] != new[1:]:
            previous = {}  # the node's state is part of each view
        for task, endpoint in current.items():
            known = previous.get(task)
            if known is not endpoint and known != endpoint:
                changes[task[0], node_id, task[1]] = EndpointView(endpoint, node_id, *new[1:])
    return changes


def _index_tasks(node: NodeEndpoints | None) -> dict[tuple[int, TaskId], Endpoint]:
    return {(e.slot.slot, e.task_id): e for e in node.endpoints} if node else {}


def _get_key(view: EndpointView) -> EndpointKey:
    return (view.endpoint.slot.slot, view.node_id, view.endpoint.task_id)


class EndpointSlots:
    """The endpoints of one service.

    Attributes:
        changed: The slots that the last `apply` changed, before and after.
    """

    __slots__ = ("_slots", "changed")

    def __init__(self) -> None:
        self._slots: dict[int, Slot] = {}
        self.changed: list[tuple[Slot, Slot]] = []

    def __iter__(self) -> Iterator[Slot]:
        return iter(self._slots.values())

    def apply(self, changes: EndpointChanges) -> None:
        """Apply changes; every `DerivedSet` must follow before the next ones."""
        touched: dict[int, dict[EndpointKey, EndpointView | None]] = {}
        for key, view in changes.items():
            if key[0] not in touched:
                touched[key[0]] = {_get_key(old): old for old in self._slots.get(key[0], ())}
            touched[key[0]][key] = view
        self.changed = []
        for number, views in touched.items():
            slot = tuple(view for key in sorted(views) if (view := views[key]) is not None)
            self.changed.append((self._slots.pop(number, ()), slot))
            if slot:
                self._slots[number] = slot

    def list_views(self) -> tuple[EndpointView, ...]:
        """Return all endpoints, in the order of `FactView.endpoints`."""
        return tuple(view for number in sorted(self._slots) for view in self._slots[number])


class DerivedSet[Context, Item: Hashable]:
    """The union of `derive(slot, context)` over all slots, kept by counting references.

    `derive` must be pure. Only a new context makes it visit the slots that did not change.
    """

    __slots__ = ("_context", "_counts", "_derive")

    def __init__(self, derive: Callable[[Slot, Context], Iterable[Item]]) -> None:
        self._derive = derive
        self._context: tuple[Context] | None = None
        self._counts: dict[Item, int] = {}

    @property
    def items(self) -> KeysView[Item]:
        """The present items."""
        return self._counts.keys()

    def follow(self, slots: EndpointSlots, context: Context) -> tuple[list[Item], list[Item]]:
        """Follow the last change of the slots; return the items that went, and those that came."""
        counts, changed = self._counts, slots.changed
        steps: dict[Item, int] = {}
        if self._context != (context,):
            self._context = (context,)
            steps = {item: -count for item, count in counts.items()}
            changed = [((), slot) for slot in slots]
        for before, after in changed:
            for slot, step in ((before, -1), (after, 1)):
                for item in self._derive(slot, context) if slot else ():
                    steps[item] = steps.get(item, 0) + step
        removed, added = [], []
        for item, step in steps.items():
            count = counts.get(item, 0)
            assert count + step >= 0, "a change of the slots was not followed"
            if step and count + step:
                counts[item] = count + step
                if not count:
                    added.append(item)
            elif step:
                del counts[item]
                removed.append(item)
        return removed, added
