"""Names the services whose failover depends on a registry, because their image has no copy."""

from __future__ import annotations

from collections.abc import Iterator

from dray.scheduler.features.risks.core.effects import ASSUMPTION
from dray.scheduler.features.risks.core.losses import Baseline, Loss
from dray.scheduler.planning.reconcile import service_display_name
from dray.views import Risk


def describe_missing_copies(base: Baseline, loss: Loss) -> Iterator[Risk]:
    """Yield the services that restart after a loss which leaves no node with their image."""
    restarted = {slot.service_key for slot in loss.restarted}
    for key in sorted(restarted & base.facts.missing_copies.keys()):
        holders, reason = base.facts.missing_copies[key]
        if holders <= loss.nodes:
            image = base.get_target(key).spec.task.container.image.reference.partition("@")[0]
            effect = (
                f"{service_display_name(key)}: its registry and login work when {loss.name} is "
                f"lost, since no other node has the image {image}"
            )
            fix = f"a copy failed on {reason}" if reason else "it is being copied"
            yield Risk(loss.name, ASSUMPTION, "image", effect, fix, key.project, (key.service,))
