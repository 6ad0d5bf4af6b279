"""Resolves the names of a project's external volumes and host directories, which no node lists."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dray.errors import DrayError, UsageError

if TYPE_CHECKING:
    from dray.client import Client


async def find_unowned(client: Client, name: str) -> str:
    """Return the path or the external volume that PROJECT/VOLUME stands for; empty: neither."""
    project, _, key = name.partition("/")
    if not (project and key):
        return ""
    if key.startswith("/"):
        return key
    try:
        spec = (await client.get_project(project, with_environment=False)).spec
    except DrayError:  # the name is then treated as an ordinary volume
        return ""
    volumes = spec.volumes if spec else ()
    return next((v.name for v in volumes if v.external and key in (v.key, v.name)), "")


async def explain_unlisted(client: Client, name: str) -> UsageError:
    """Return the error for a name that no node lists."""
    source = await find_unowned(client, name)
    if not source:
        return UsageError(f"no node has a volume {name}", hint="see `dray volume ls`")
    backup = f"without a FILE, `dray volume backup {name}` and `restore` use a backup target"
    if source.startswith("/"):
        hint = f"`dray cp` copies its files through a container; {backup}"
        return UsageError(f"{name} is a host directory, not a volume", hint=hint)
    return UsageError(f"{name} is external", hint=f"use its Docker name, {source}; {backup}")
