"""Keeps a directory from becoming two projects, one through a symbolic link and one without."""

from __future__ import annotations

import os.path

from dray.client import Client
from dray.compose.canonical.implied import normalise_project_name
from dray.errors import FailedPrecondition, NotFound


async def refuse_second_project(client: Client, name: str, directory: str) -> None:
    """Refuse a new project that is named after a link, if one has the name of the link's target.

    Raises:
        FailedPrecondition: The new project would start with empty volumes beside that one.
    """
    other = normalise_project_name(os.path.basename(directory))
    if other in ("", name):
        return
    try:
        await client.get_project(other, with_environment=False)
    except NotFound:
        return
    raise FailedPrecondition(
        f"nothing was changed: the link {name} leads to the directory of project {other}",
        hint=f"add `name: {other}` to the file, or `-p {name}` for a second project",
    )
