"""Creates, recognises and removes the Docker volumes that refer to a pool's subvolumes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from dray.errors import FailedPrecondition, Unavailable
from dray.model import string_map
from dray.node.runtime.brief_questions import ask_briefly
from dray.node.runtime.core.volumes import ADOPTED_COPY, LABEL_VOLUME_ADOPTED, LABEL_VOLUME_PROJECT
from dray.node.runtime.interface import Runtime, Volume, VolumeRequest
from dray.node.volumes.capture import list_directory_users
from dray.node.volumes.directories import parse_userns_offset
from dray.node.volumes.pool.blocking import call
from dray.node.volumes.pool.pool import Pool
from dray.node.volumes.pool.records import read_settled_owner

LABEL_POOL: Final = "dray.pool"


class EngineVolumes:
    """The engine's side of a pool's volumes. It never touches the pool's data."""

    def __init__(self, pool: Pool, runtime: Runtime) -> None:
        self._pool = pool
        self._runtime = runtime

    def is_pooled(self, volume: Volume | None) -> bool:
        """Return whether a volume is in this pool. A label alone could come from a Compose file."""
        return (
            volume is not None
            and LABEL_POOL in dict(volume.labels)
            and dict(volume.options) == self._build_options(volume.name)
        )

    async def list_pooled(self) -> dict[str, Volume]:
        """Return the pool's Docker volumes by name."""
        volumes = await self._runtime.list_volumes((LABEL_POOL, "true"))
        return {volume.name: volume for volume in volumes if self.is_pooled(volume)}

    async def find_project(self, name: str) -> str | None:
        """Return the project of a pooled volume; None: it is none. The pool must be open.

        The engine knows of a Docker volume that a user has removed or replaced. While it fails,
        the pool's record decides, so that replication and backups go on.
        """
        try:
            volume = await ask_briefly(self._runtime, self._runtime.find_volume(name))
            if volume is None:  # it may be damaged
                volume = (await ask_briefly(self._runtime, self.list_pooled())).get(name)
        except Unavailable:  # the runtime has recorded it
            owner = await call(read_settled_owner, self._pool, name)
            return owner.project if owner else None
        if volume is None or not self.is_pooled(volume):
            return None
        return dict(volume.labels).get(LABEL_VOLUME_PROJECT, "")

    async def create_pool(self, data_bytes: int = 0) -> None:
        """Open the pool, after creating a missing one on the engine's disk.

        Raises:
            DrayError: The node can have no pool, or owners of files would differ between nodes.
        """
        data_root = (await self._runtime.info()).data_root
        if any(parse_userns_offset(f"{data_root}/volumes/any/_data")):
            raise FailedPrecondition(
                "replicated volumes do not support a Docker Engine with userns-remap",
                hint="use backups for the volumes of this node",
            )
        await self._pool.create(data_bytes, data_root)

    async def ensure(self, name: str, labels: Mapping[str, str], *, is_pooled: bool) -> None:
        """Create a Docker volume, unless there is one of the same kind.

        Raises:
            FailedPrecondition: The engine refuses, or has one of the other kind.
        """
        labels = {key: value for key, value in labels.items() if key != LABEL_POOL}
        if LABEL_VOLUME_ADOPTED in labels:
            labels[LABEL_VOLUME_ADOPTED] = ADOPTED_COPY
        request = VolumeRequest(
            name,
            driver_opts=string_map(self._build_options(name) if is_pooled else {}),
            labels=string_map(labels | {LABEL_POOL: "true"} if is_pooled else labels),
        )
        exists = await self._runtime.volume_exists(name)
        if not exists and (refused := await self._runtime.ensure_volume(request)) is not None:
            raise FailedPrecondition(f"cannot create volume {name}: {refused.message}")
        if self.is_pooled(await self._runtime.find_volume(name)) != is_pooled:
            raise FailedPrecondition(
                f"another volume {name} was created on this node while its data was being moved",
                hint=f"save its files if you need them, then run `docker volume rm {name}`",
            )

    async def remove(self, name: str) -> None:
        """Remove a Docker volume, with the data of a plain one.

        Raises:
            FailedPrecondition: The engine refuses, as it does while any container has the volume.
        """
        if (refused := await self._runtime.remove_engine_volume(name)) is not None:
            raise FailedPrecondition(
                f"cannot remove volume {name}: {refused.message}",
                retryable=refused.retryable,
                hint="remove the containers that have it, also stopped ones",
            )

    async def remove_pooled(self, name: str) -> None:
        """Like `remove`, but leave a plain volume of that name alone."""
        if self.is_pooled(await self._runtime.find_volume(name)):
            await self.remove(name)

    async def check_not_mounted(self, name: str, directory: str) -> None:
        """Raise `FailedPrecondition` if a running container mounts a volume's directory."""
        if users := await list_directory_users(self._runtime, directory, writers_only=False):
            names = ", ".join(user.name for user in users)
            raise FailedPrecondition(
                f"{names} uses volume {name}", retryable=True, hint="stop it first"
            )

    def _build_options(self, name: str) -> dict[str, str]:
        return {"type": "none", "o": "bind", "device": str(self._pool.get_data_directory(name))}
