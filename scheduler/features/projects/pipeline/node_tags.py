"""Moves the nodes' own tags after a pull, and looks up what they name then."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from dray.deploy.local_files import build_cluster_facts
from dray.errors import DrayError, FailedPrecondition
from dray.images import full_name
from dray.scheduler.features.images.core.findings import Findings
from dray.scheduler.features.images.core.node_tags import list_retagged_nodes
from dray.scheduler.features.images.core.pulls import PendingPull
from dray.scheduler.features.images.lookups import Fetching, NodeImages
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import ClientHost, ImageInfo, Node


def find_own_node(nodes: Sequence[Node], host: ClientHost | None) -> str:
    """Return the name of the node that a client's computer is; empty: it is none."""
    if host is None:
        return ""
    facts = build_cluster_facts(nodes, None, host.boot_id, host.addresses, is_direct=host.is_direct)
    return next(iter(facts.local_node_identifiers), "")


@dataclass(frozen=True, slots=True)
class TagMover:
    """The nodes' tags, for one command of a user who is no tenant.

    Attributes:
        findings: What the nodes had before the pulls.
        own_node: The node on which the command runs; empty: none.
    """

    images: NodeImages
    fetching: Fetching
    snapshot: Snapshot
    findings: Findings
    own_node: str

    async def move(self, pull: PendingPull) -> tuple[dict[str, ImageInfo], DrayError | None]:
        """Point the tag at a fetched image, on the nodes where a pull does that.

        Returns:
            What `find_moved` does, and any refusal on the command's own node; no tag moves then.
            If that node merely cannot run the image, the user gets a warning.
        """
        tag, project = full_name(pull.display_name), self.images.project
        before = await self._look_up(pull, self.findings, (self.own_node, *pull.nodes))
        outdated = {node: one for node, one in before.items() if pull.digest not in one.digests}
        nodes = list_retagged_nodes(self.snapshot, project, tag, outdated, self.own_node)
        moving, error = replace(pull, image=replace(pull.image, moves_tag=True)), None
        if self.own_node in nodes:
            error = await self.fetching.fetch(replace(moving, nodes=(self.own_node,)))
        if isinstance(error, FailedPrecondition):
            return {}, error
        if others := tuple(node for node in nodes if node != self.own_node):
            await self.fetching.fetch(replace(moving, nodes=others), is_optional=True)
        return await self.find_moved(pull, nodes), None

    async def find_moved(self, pull: PendingPull, nodes: Iterable[str]) -> dict[str, ImageInfo]:
        """Return a fetched image as those nodes have it whose tag names it now.

        Any other image is left out, since a user may have set it meanwhile.
        """
        fresh = Findings(self.findings.platforms, has_all_nodes=False)
        found = await self._look_up(pull, fresh, nodes)
        return {node: image for node, image in found.items() if pull.digest in image.digests}

    async def look_up_earlier(self, pull: PendingPull) -> dict[str, ImageInfo]:
        """Return what the tag named before it moved, on the nodes whose tags count."""
        return await self._look_up(pull, self.findings, None)

    async def _look_up(
        self, pull: PendingPull, findings: Findings, nodes: Iterable[str] | None
    ) -> dict[str, ImageInfo]:
        return await self.images.decide(
            lambda: findings.find_images([pull.display_name], nodes), findings, is_large=False
        )
