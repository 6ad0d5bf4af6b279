"""Tells a user when `docker exec` will not find a container by its `container_name`."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from dray.cluster.notices import Notice, NoticeKind
from dray.errors import DrayError

if TYPE_CHECKING:
    from dray.client import Client
    from dray.model import ProjectSource, ProjectSpec


async def list_unused_names(
    client: Client, project: ProjectSpec, stored: ProjectSource | None, *, is_requested: bool
) -> list[Notice]:
    """Return a note for each `container_name`, unless the containers get Compose's names.

    Args:
        stored: The source of the deployed project; None: there is none.
        is_requested: This deployment asks for those names.
    """
    names = [name for service in project.services if (name := service.task.container_name)]
    if not names or is_requested or (stored and stored.has_compose_names):
        return []
    if stored is None:  # an imported project gets its names again after `dray down`
        with contextlib.suppress(DrayError):  # a deployer may not ask, and only gets the note
            takeover = (await client.get_takeover(project.name)).takeover
            if takeover and takeover.has_compose_names and not takeover.is_given_back:
                return []
    return [Notice(NoticeKind.UNUSED_CONTAINER_NAME, name) for name in names]
