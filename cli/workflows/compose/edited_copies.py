"""Names the edits of mounted files that a restart does not deliver, unlike under Compose."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Iterable
from typing import TYPE_CHECKING

from dray.convert.wire import CONTENT_BYTES_MAX
from dray.errors import DrayError
from dray.files import DiskFiles
from dray.model import MountKind

if TYPE_CHECKING:
    from dray.client import Client
    from dray.model import ProjectSpec, ServiceSpec


async def list_edited_copies(
    client: Client, local: ProjectSpec, deployed: Iterable[ServiceSpec]
) -> list[str]:
    """Return the local files that differ from the configs that were copied from them."""
    keys = {(s.name, f.target): f.source for s in deployed for f in s.task.container.configs}
    paths = {
        key: mount.source
        for service in local.services
        for mount in service.task.container.mounts
        if mount.kind is MountKind.BIND and (key := keys.get((service.name, mount.target)))
    }

    async def is_edited(key: str) -> bool:
        with contextlib.suppress(DrayError):  # advice must not stop a restart
            content = await asyncio.to_thread(DiskFiles().read, paths[key], CONTENT_BYTES_MAX)
            return content not in (None, (await client.get_config(local.name, key)).content)
        return False

    results = await asyncio.gather(*map(is_edited, paths))
    edited = (path for path, result in zip(paths.values(), results, strict=True) if result)
    return sorted(map(os.path.basename, edited))
