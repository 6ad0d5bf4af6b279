"""Warns about nodes that lack a program or a kernel feature which a project needs."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final

from dray.machine.core.capabilities import MANAGER_USES, Gap, Use, find_gaps
from dray.views import Node
from dray.views.text import join_truncated

_NAMES_SHOWN_MAX: Final = 5


def describe_node_gaps(nodes: Iterable[Node], uses: Sequence[Use]) -> list[str]:
    """Return one sentence for each group of nodes that have reported the same gap."""
    names_by_gap: defaultdict[Gap, list[str]] = defaultdict(list)
    for node in nodes:
        if node.info is not None:
            own = (use for use in uses if node.record.is_manager or use not in MANAGER_USES)
            for gap in find_gaps(node.info.missing_capabilities, node.info.os_ids, own):
                names_by_gap[gap].append(node.record.name)
    return [
        gap.describe(join_truncated(names, _NAMES_SHOWN_MAX)) for gap, names in names_by_gap.items()
    ]
