"""Runs `exec`, `logs` and `ps` of an imported project on its server's engine, without a cluster.

Docker's socket allows all of that anyway. `exec` prefers the engine, so that a dump outlasts a
change of the leader. `logs` and `ps` use it only when the cluster cannot respond, because they
then lack the containers of other nodes.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from dray.cli.base.targets import (
    parse_replica,
    parse_services,
    resolve_environment,
    resolve_project,
)
from dray.contexts.saved_context import NODE_CONTEXT
from dray.errors import DrayError
from dray.machine.compose_plugin import ComposePlugin, ImportedProject
lazy from dray.cli.workflows.takeover import local_containers

if TYPE_CHECKING:
    from dray.cli.base.context import Context

CLUSTER_TIMEOUT_S: Final = 3.0
# Compose lacks these.
_CLUSTER_FLAGS: Final = (
    "access",
    "after",
    "at",
    "before",
    "grep",
    "node",
    "previous",
    "revision",
    "search",
)


def run_locally(verb: str, args: argparse.Namespace, context: Context) -> int | None:
    """Return the command's exit status; None: it is for the cluster. `exec` replaces the process.

    Raises:
        DrayError: The command is malformed, or the engine has failed while it ran.
    """
    imported = [p for p in ComposePlugin().list_projects() if _is_addressed(p, args, context)]
    if not imported or any(getattr(args, flag, None) for flag in _CLUSTER_FLAGS):
        return None
    if verb == "ps":
        name, services = parse_services(args.services, args, context)
        names, slots = {name}, [(service, 0) for service in services]
    else:
        words = [args.target] if verb == "exec" else args.services
        targets = [parse_replica(word, args, context) for word in words]
        names = {target.project for target in targets} or {resolve_project(args, context)}
        slots = [(target.service, target.slot) for target in targets]
    project = next((project for project in imported if {project.name} == names), None)
    if project is None:
        return None
    if verb == "exec":
        _try_exec(project, *slots[0], args, context)
        return None
    obstacle = _find_obstacle(project, context)
    if not obstacle or not (containers := _select(project, slots)):
        return None
    context.warn(f"note: {obstacle}, so only the containers on this node are shown")
    show = local_containers.print_logs if verb == "logs" else local_containers.print_list
    return show(project, containers, args, context)


def _is_addressed(project: ImportedProject, args: argparse.Namespace, context: Context) -> bool:
    """Return whether a command means a project's cluster; another one may have a namesake."""
    saved = context.settings.context
    if saved is None:  # the plugin names the node's login even if there is none
        return getattr(args, "context", None) == NODE_CONTEXT
    return saved.cluster_id == project.cluster_id


def _select(
    project: ImportedProject, slots: Sequence[tuple[str, int]]
) -> list[local_containers.LocalContainer]:
    """Return the containers of some replicas, or of all; empty: one of them is not on this node."""
    try:
        containers = local_containers.list_containers(project)
    except DrayError:  # the user may not use the socket, or the engine is down
        return []
    found = [
        [c for c in containers if c.slot.service == service and number in (0, c.slot.slot)]
        for service, number in slots
    ]
    chosen = [c for c in containers if not slots or any(c in matches for matches in found)]
    return chosen if all(found) else []


def _find_obstacle(project: ImportedProject, context: Context) -> str:
    """Return why the cluster cannot show this node's containers; empty: it can."""
    import asyncio

    from dray.cli.base.connection import open_client
    from dray.model import NodeCondition

    saved = context.settings.context
    if saved is None or (saved.name == NODE_CONTEXT and project.name not in saved.projects):
        return f"you have no login for {project.name}"

    async def ask() -> str:
        async with open_client(context) as client, asyncio.timeout(CLUSTER_TIMEOUT_S):
            node = (await client.get_node(project.node_id)).node
        is_ready = node is not None and node.condition is NodeCondition.READY
        return "" if is_ready else "no leader is in contact with this node"

    try:
        return asyncio.run(ask()) if project.node_id else ""
    except TimeoutError:
        return "the managers do not respond"
    except DrayError as error:
        return error.message


def _try_exec(
    project: ImportedProject, service: str, number: int, args: argparse.Namespace, context: Context
) -> None:
    """Replace the process with `docker exec`, unless the cluster should choose the container."""
    if (docker := shutil.which("docker")) is None or not args.command:
        return
    running = [c for c in _select(project, [(service, number)]) if c.state == "running"]
    # During an update, a replica has two containers; and the first replica may be elsewhere.
    is_certain = sum(c.slot.slot == (number or 1) for c in running) == 1
    if not running or not (is_certain or _find_obstacle(project, context)):
        return
    container = min(running, key=lambda c: (c.slot.slot, -c.created_unix_s))
    has_stdin = args.has_stdin and not args.detach
    switches = {
        "--detach": args.detach,
        "--interactive": has_stdin,
        "--privileged": args.privileged,
        "--tty": has_stdin and not args.no_tty and sys.stdin.isatty() and sys.stdout.isatty(),
        f"--user={args.user}": args.user,
        f"--workdir={args.workdir}": args.workdir,
    }
    flags = [flag for flag, is_set in switches.items() if is_set]
    # A bare name gets its value from the environment, so that no secret shows in `ps`.
    environment = dict(context.settings.environment)
    for entry in resolve_environment(args, context):
        name, _, value = entry.partition("=")
        flags.append(f"--env={name if environment.get(name) == value else entry}")
    words = [docker, f"--host=unix://{project.engine_socket}", "exec", *flags]
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Python ignores it, which is inherited
    os.execve(docker, [*words, container.container_id, *args.command], environment)  # noqa: S606
