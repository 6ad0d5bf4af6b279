"""Takes over volumes that a project uses but did not create, such as those of `docker compose`.

Such a volume gets the labels of dray's own, so it is reported, backed up, moved, replicated and
removed like them.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from dray.daemon.log import Logger
from dray.data.kinds import classify_driver
from dray.errors import DrayError
from dray.model import ProjectParts, VolumeSpec
from dray.names import ClusterId
from dray.node.runtime.core.volumes import (
    LABEL_VOLUME_CLUSTER,
    LABEL_VOLUME_PROJECT,
    build_adoption_labels,
)
from dray.node.runtime.interface import Runtime, Volume
from dray.templates.swarm import could_expand_to


class VolumeAdopter:
    """Adopts the volumes that the leader lists as `adoptable_volumes`."""

    def __init__(self, runtime: Runtime, log: Logger) -> None:
        self._runtime = runtime
        self._log = log
        self._used: set[str] = set()

    def mark_used(self, names: Iterable[str]) -> None:
        """Note the volumes of a new container."""
        self._used.update(names)

    async def adopt_and_list(
        self, cluster_id: ClusterId, projects: Sequence[ProjectParts]
    ) -> tuple[Volume, ...]:
        """Return the cluster's volumes on this node, after adopting those that are due.

        Raises:
            DrayError: The engine does not respond.
        """
        label = (LABEL_VOLUME_CLUSTER, cluster_id)
        used, volumes = set(self._used), await self._runtime.list_volumes(label)
        self._used -= used
        owners = {volume.name: dict(volume.labels).get(LABEL_VOLUME_PROJECT) for volume in volumes}
        is_changed = False
        for parts in projects:
            for name in parts.adoptable_volumes:
                spec = None if owners.get(name) == parts.project else _find_spec(parts, name)
                # Replication stops a running container to convert its volume. And only a new
                # container's volumes were checked not to hide data in the pool.
                if spec is None or (spec.copies > 1 and name not in used):
                    continue
                try:
                    is_changed |= await self._adopt(name, cluster_id, parts.project, spec.key)
                except DrayError as error:
                    self._used |= used & {name}
                    self._log.warning("volume not adopted", volume=name, error=error.message)
        return await self._runtime.list_volumes(label) if is_changed else volumes

    async def _adopt(self, name: str, cluster_id: ClusterId, project: str, key: str) -> bool:
        volume = await self._runtime.find_volume(name)
        if volume is None or not classify_driver(volume.driver, volume.options).is_managed:
            return False
        owner = {LABEL_VOLUME_CLUSTER: cluster_id, LABEL_VOLUME_PROJECT: project}
        if not owner.items() <= set(volume.labels):  # else a task has just created it
            await self._runtime.label_volume(name, build_adoption_labels(cluster_id, project, key))
            self._log.info("volume adopted", project=project, volume=name)
        return True


def _find_spec(parts: ProjectParts, name: str) -> VolumeSpec | None:
    specs = (s for s in parts.volumes if not s.external and could_expand_to(s.name, name))
    return min(specs, key=lambda spec: spec.name != name, default=None)
