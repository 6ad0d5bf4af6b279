"""Connects a stopped container to a network that was created again under the same name.

The engine remembers a container's network by its id, and `docker network prune` removes one that
only stopped containers use.
"""

from __future__ import annotations

from dray.node.runtime.docker.client import EngineApiError, EngineClient, quote_path_segment
from dray.node.runtime.docker.core.answers import EngineJson


async def reconnect_network(client: EngineClient, container: EngineJson, name: str = "") -> bool:
    """Give a container the new network, with its old settings; return whether that was done.

    Args:
        name: Of the network; empty: the container's first one.
    """
    name = name or container["HostConfig"]["NetworkMode"]
    endpoint = (container["NetworkSettings"].get("Networks") or {}).get(name)
    if endpoint is None:
        return False
    path = f"/networks/{quote_path_segment(name)}"
    kept = ("IPAMConfig", "MacAddress", "Aliases", "Links")
    settings = {key: endpoint[key] for key in kept if endpoint.get(key)}
    try:
        if (await client.call("GET", path))["Id"] == endpoint.get("NetworkID"):
            return False
        # For a stopped container, this only overwrites the stored endpoint.
        body = {"Container": container["Id"], "EndpointConfig": settings}
        await client.call("POST", f"{path}/connect", body=body, blames_request=True)
    except EngineApiError:  # the caller reports the refused start
        return False
    return True
