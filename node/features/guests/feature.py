"""Runs the network driver through which plain containers join the networks of projects."""

from __future__ import annotations

import contextlib
from functools import partial
from pathlib import Path
from typing import Final

from dray.daemon.failures import log_failure
from dray.errors import DrayError
from dray.node.agent.core.identity import NodeConfig
from dray.node.daemon.node import Feature, Node
from dray.node.features.guests import core, plumbing
from dray.node.features.guests.driver import GuestDriver
from dray.node.features.guests.guests import Guests
from dray.node.features.guests.networks import GuestNetworks
from dray.node.network.docker_network import RESPONSE_TIMEOUT_S
from dray.node.network.driver_socket import serve_driver
from dray.node.runtime.docker.client import EngineClient
from dray.node.system.files import read_file

RETRY_INTERVAL_S: Final = 2.0
_FILE_NAME: Final = "guests.json"


def declare_guests(node: Node) -> Feature:
    """Return what the feature contributes to the daemon."""
    path = node.settings.run_dir / _FILE_NAME
    guests = Guests(path, node.network, node.dns, node.gossip, node.log)
    engine = EngineClient(node.settings.engine_socket, answer_timeout_s=RESPONSE_TIMEOUT_S)
    networks = GuestNetworks(engine, GuestDriver(guests), guests, node.log)

    async def apply_config(config: NodeConfig) -> None:
        networks.set_wanted(config.networks)

    return Feature(
        loops={"guests": partial(_serve_guests, node, guests, networks)},
        apply_config=apply_config,
        start=guests.load,
        stop=guests.close,
    )


def release_guests(run_dir: Path) -> None:
    """Give the guests of a host that leaves back to Docker's resolver; blocks."""
    for guest in core.parse_guests(read_file(run_dir / _FILE_NAME)):
        plumbing.restore_dns(guest.netns)
        plumbing.delete_veth(guest)


async def _serve_guests(node: Node, guests: Guests, networks: GuestNetworks) -> None:
    guests.publish()  # before gossip starts, or the other nodes would close their connections
    await node.network.was_ready.wait()
    async with contextlib.AsyncExitStack() as stack:
        is_serving = False
        while True:
            with log_failure(node.log, "networks for plain containers not kept", DrayError):
                if not is_serving:  # it stays while the engine restarts, and its guests with it
                    await networks.list_networks()
                    await stack.enter_async_context(serve_driver(networks.respond))
                    is_serving = True
                await networks.follow()
            await node.clock.sleep(RETRY_INTERVAL_S)
