"""Loads the panel that says when the project, service, node or volume of a page does not exist."""

from __future__ import annotations

from dray.cli.dashboard.core.usage import node_key, service_key
from dray.cli.dashboard.page_loaders import PageDataSources
from dray.cli.web.panel_values import Values, get_objects
from dray.cli.web.parameters import Selection
from dray.cli.workflows.storage.inventory import fetch_inventory
from dray.client import Client
from dray.names import is_run_of


async def load_subject(sources: PageDataSources, selection: Selection) -> Values:
    """Name what is missing. A run is a service only until it ends; then its job stands for it."""
    objects, client = get_objects(sources), sources.client
    project, service = selection.project, selection.service
    if selection.node and node_key(selection.node) not in objects.nodes:
        return _describe_missing("node", selection.node, "/nodes")
    # A sync creates its project only after the first build.
    if project and project not in objects.projects and not (await client.list_syncs(project)).syncs:
        return _describe_missing("project", project, "/projects")
    if project and service and service_key(project, service) not in objects.services:
        for job in (await client.list_jobs(project)).jobs:
            if service == job.service or is_run_of(service, job.service):
                return {"job": job.service}
        return _describe_missing("service", f"{project}/{service}", "/projects")
    if selection.volume and not await _may_have_volume(client, project, selection.volume):
        return _describe_missing("volume", f"{project}/{selection.volume}", "/volumes")
    return _describe_missing()


def _describe_missing(noun: str = "", name: str = "", path: str = "") -> Values:
    return {"job": "", "noun": noun, "name": name, "path": path}


async def _may_have_volume(client: Client, project: str, name: str) -> bool:
    """Ask the nodes only about a volume that no service mounts."""
    reply = await client.list_protected_volumes(project, with_unprotected=True)
    if any(item.volume == name for item in (*reply.volumes, *reply.unprotected)):
        return True
    inventory = await fetch_inventory(client)
    return bool(inventory.skipped_node_messages) or any(
        (volume.project, volume.key) == (project, name)
        for storage in inventory.storage_by_node.values()
        for volume in (*storage.volumes, *storage.directories)
    )
