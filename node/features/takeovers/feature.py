"""Serves the leader's commands for the containers of `docker compose`."""

from __future__ import annotations

import asyncio
import contextlib
import weakref
from functools import partial
from typing import assert_never

from dray.node.daemon.node import Feature, Node
from dray.node.session.relays import Relay
from dray.views import ComposeAction, ComposeCommand, ComposeReport


def declare_takeovers() -> Feature:
    """Return what the feature contributes to the daemon."""
    return Feature(relays={"compose": partial(_serve, weakref.WeakValueDictionary())})


async def _serve(
    locks: weakref.WeakValueDictionary[str, asyncio.Lock],
    node: Node,
    relay: Relay,
    command: ComposeCommand,
) -> None:
    from dray.node.features.takeovers.handover import Handover
    from dray.node.features.takeovers.inspection import inspect_containers
    from dray.node.runtime.docker.compose import ComposeEngine

    if command.action is ComposeAction.READ:
        from dray.node.features.takeovers.host_files import read_host_file

        root = f"{(await node.runtime.info()).data_root}/volumes" if command.is_mounted else None
        file = await asyncio.to_thread(read_host_file, command.path, command.bytes_max, root)
        await relay.send(ComposeReport(file=file))
        return
    with contextlib.closing(ComposeEngine(node.settings.engine_socket)) as engine:
        if command.action is ComposeAction.LIST:
            await relay.send(ComposeReport(projects=await engine.list_projects(command.project)))
            return
        handover = Handover(node, engine, command.project, command.containers)
        # The command of a new leader waits for that of its predecessor.
        async with locks.setdefault(command.project, asyncio.Lock()):
            match command.action:
                case ComposeAction.INSPECT:
                    for container in await inspect_containers(node, engine, command.project):
                        await relay.send(ComposeReport(containers=(container,)))
                case ComposeAction.TAG:
                    for reference, image_id in command.image_tags:
                        await node.runtime.tag_image(image_id, reference)
                case ComposeAction.STOP:
                    await handover.stop()
                case ComposeAction.RESUME:
                    await handover.resume()
                case ComposeAction.REMOVE:
                    await handover.remove()
                case _:
                    assert_never(command.action)
