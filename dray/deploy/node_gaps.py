"""Warns about nodes that lack a program or a kernel feature which a project needs."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final

from dray.errors import DrayError
from dray.views.text import join_truncated

if TYPE_CHECKING:
    from dray.client import Client
    from dray.machine.core.capabilities import Gap, Use
    from dray.model import ProjectSpec
    from dray.views import Node

_NAMES_SHOWN_MAX: Final = 5


async def collect_gap_warnings(client: Client, project: ProjectSpec) -> list[str]:
    """Return the warnings; the cluster is not asked about a project without such needs."""
    is_replicated = any(volume.copies > 1 for volume in project.volumes)
    if not (is_replicated or project.backups):
        return []
    from dray.machine.core.capabilities import Use

    uses = [Use.REPLICATION] if is_replicated else []
    uses += [Use.BACKUPS] if project.backups else []
    try:
        return describe_node_gaps((await client.list_nodes()).nodes, uses)
    except DrayError:  # advice must not stop a deployment
        return []


def describe_node_gaps(nodes: Iterable[Node], uses: Sequence[Use]) -> list[str]:
    """Return one sentence for each group of nodes that have reported the same gap."""
    names_by_gap: defaultdict[Gap, list[str]] = defaultdict(list)
    for node in nodes:
        if node.info is not None:
            from dray.machine.core.capabilities import MANAGER_USES

            own = (use for use in uses if node.record.is_manager or use not in MANAGER_USES)
            from dray.machine.core.capabilities import find_gaps

            for gap in find_gaps(node.info.missing_capabilities, node.info.os_ids, own):
                names_by_gap[gap].append(node.record.name)
    return [
        gap.describe(join_truncated(names, _NAMES_SHOWN_MAX)) for gap, names in names_by_gap.items()
    ]
