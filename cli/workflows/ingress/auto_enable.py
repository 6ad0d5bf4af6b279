"""Enables ingress for the first project with host names, in a cluster that was created over ssh.

Proxies from the start would take ports 80 and 443 from Compose files that publish them. Other
clusters never start proxies by themselves: their users may be about to choose an image or a CA.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from dray.cli.workflows.ingress.proxy_options import choose_default_image
from dray.cluster.ingress import NODE_LABEL, ON_DEMAND, PROXY, Acme, proxy_project
from dray.errors import AlreadyExists, PermissionDenied
from dray.views import WaitQuery

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client


async def is_awaiting_host_name(client: Client) -> bool:
    """Return whether the first project with a host name is to enable ingress."""
    try:
        return not (await client.get_ingress()).is_enabled and bool(
            await _list_labelled_nodes(client)
        )
    except PermissionDenied:  # the deployment warns that an admin must enable ingress
        return False


async def start_proxies(client: Client, context: Context) -> WaitQuery | None:
    """Start the proxies with their defaults; return what to wait for, or None if none start."""
    image = await choose_default_image(client, context.warn)
    if not await is_awaiting_host_name(client):  # an admin has decided during the deployment
        return None
    try:
        reply = await client.apply_project(proxy_project(image, Acme(), is_everywhere=True))
    except PermissionDenied:
        context.warn("warning: no node serves host names until an admin runs `dray ingress enable`")
        return None
    except AlreadyExists as error:  # a service publishes their ports
        context.warn(f"warning: ingress was not enabled: {error.message}")
        return None
    print("enabling ingress: each node runs a proxy on ports 80 and 443", file=context.err)
    await clear_on_demand_label(client)
    return WaitQuery(PROXY.project, reply.services, reply.revision)


async def clear_on_demand_label(client: Client) -> bool:
    """Remove the label, so that `dray ingress disable` lasts; return whether a node had it."""
    names = await _list_labelled_nodes(client)
    for name in names:
        await client.update_node(name, labels_removed=[NODE_LABEL])
    return bool(names)


async def _list_labelled_nodes(client: Client) -> list[str]:
    records = (node.record for node in (await client.list_nodes()).nodes)
    return [record.name for record in records if (NODE_LABEL, ON_DEMAND) in record.labels]
