"""Coordinates `dray import swarm`: reads the Swarm, writes the files and plan, and applies it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dray.cli.workflows.docker_api.connector import ContextConnector
from dray.cli.workflows.swarm.core.compose_files import generate_stack_files, get_resource_name
from dray.cli.workflows.swarm.core.node_mapping import match_nodes
from dray.cli.workflows.swarm.core.plan import (
    MigrationPlan,
    StackFileInfo,
    StackMigration,
    find_completed_services,
    find_file_problems,
    find_node_constrained_services,
    plan_migration,
)
from dray.cli.workflows.swarm.core.snapshot import Stack, SwarmSnapshot, group_into_stacks
from dray.cli.workflows.swarm.engine_calls import read_swarm
from dray.cli.workflows.swarm.output_directory import (
    COMPOSE_FILE_NAME,
    is_edited_by_user,
    load_stack,
    read_generated_file_digests,
    write_plan,
    write_stack,
)
from dray.compose import Rejected
from dray.docker_api.cluster import CachedCluster
from dray.docker_api.core.names import index_resource_names
from dray.errors import FailedPrecondition, InvalidRequest, NotFound
from dray.model import ProjectSpec, SecretSpec

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client
    from dray.clock import Clock
    from dray.machine.engine_client import EngineClient
    from dray.views import Node


SECRETS_PROJECT: Final = "swarm-secrets"
"""The project that holds the secrets copied from the Swarm; stacks declare them external."""


@dataclass(frozen=True, slots=True)
class CompletedMigrationStep:
    """A completed migration step.

    Attributes:
        projects: The stacks' names in dray.
        pause_s: The downtime of the services that cannot run on both sides at once.
    """

    projects: tuple[str, ...]
    pause_s: float


async def write_migration_plan(
    directory: Path, context: Context, engine: EngineClient, nodes: Sequence[Node]
) -> tuple[SwarmSnapshot, MigrationPlan]:
    """Read the Swarm, write its files except those that the user changed, and return the plan.

    Args:
        context: Receives warnings about files that differ from the Swarm's state.
        engine: The engine of a Swarm manager.

    Raises:
        DrayError: The Swarm cannot be read, or the files cannot be written.
    """
    listing = await read_swarm(engine)
    return listing, await asyncio.to_thread(
        _write_files_and_plan, directory, context, listing, nodes
    )


def _write_files_and_plan(
    directory: Path, context: Context, listing: SwarmSnapshot, nodes: Sequence[Node]
) -> MigrationPlan:
    swarm_nodes = match_nodes(listing.nodes, nodes)
    all_stacks = group_into_stacks(listing.services)
    environment = dict(context.settings.environment)
    dray_only_nodes = sorted(
        {machine.record.name for machine in nodes} - {machine.name for machine in swarm_nodes}
    )
    digests = read_generated_file_digests(directory)
    written = {}
    for stack in all_stacks:
        file = directory / stack.project / COMPOSE_FILE_NAME
        ended = find_completed_services(stack, listing)
        try:
            files = generate_stack_files(stack, listing, swarm_nodes, ended, dray_only_nodes)
        except (InvalidRequest, NotFound) as error:
            if not is_edited_by_user(directory, stack.project, digests):  # no hand-written file
                written[stack.project] = StackFileInfo(str(file), problems=(error.message,))
                continue
            context.warn(f"{file} stays as it is: {error.message}")
        else:
            for path in write_stack(directory, stack.project, files, digests):
                context.warn(f"{path} is kept: it differs from what the Swarm has now")
        written[stack.project] = _inspect_stack_file(file, stack, ended, environment)
    plan = plan_migration(listing, all_stacks, swarm_nodes, written)
    write_plan(directory, plan, digests)
    return plan


def _inspect_stack_file(
    file: Path, stack: Stack, ended: Collection[str], environment: Mapping[str, str]
) -> StackFileInfo:
    """Load a stack's file as it is on disk, since the user may have edited it."""
    loaded = load_stack(file, environment)
    awaited = [name for name in stack.services if name not in ended]
    problems = find_file_problems(loaded, stack.project, awaited)
    if isinstance(loaded, Rejected):
        return StackFileInfo(str(file), problems=problems)
    secrets = tuple(sorted(secret.name for secret in loaded.project.secrets if secret.external))
    return StackFileInfo(
        str(file), secrets, problems, find_node_constrained_services(loaded.project)
    )


def select_steps(
    plan: MigrationPlan, names: Collection[str]
) -> tuple[tuple[StackMigration, ...], ...]:
    """Return the steps of the named stacks; none named: all steps.

    Raises:
        DrayError: There is no such stack, it shares a network with one that is not named, or
            something keeps it from moving.
    """
    by_name = {stack.stack or stack.project: stack for stack in plan.stacks}
    if unknown := sorted(set(names) - by_name.keys()):
        raise NotFound(f"the Swarm has no stack {unknown[0]}", hint=f"it has {', '.join(by_name)}")
    steps = []
    for step in plan.steps:
        step_names = [stack.stack or stack.project for stack in step]
        if names and not set(step_names) & set(names):
            continue
        if names and (missing := [name for name in step_names if name not in names]):
            raise FailedPrecondition(
                f"{' and '.join(step_names)} share networks, and have to move together",
                hint=f"name {' and '.join(missing)} as well",
            )
        if problems := [f"{stack.project}: {text}" for stack in step for text in stack.problems]:
            raise FailedPrecondition(
                f"nothing was changed: {problems[0]}",
                hint="correct that, or its file, and run the command again",
            )
        steps.append(step)
    return tuple(steps)


async def apply_plan(
    listing: SwarmSnapshot,
    plan: MigrationPlan,
    steps: Sequence[Sequence[StackMigration]],
    context: Context,
    engine: EngineClient,
    clock: Clock,
    timeout_s: float,
) -> AsyncGenerator[CompletedMigrationStep]:
    """Run the steps of a plan, and yield each completed one.

    Raises:
        DrayError: A step failed; it and all later steps stay on the Swarm.
    """
    from dray.cli.workflows.swarm.migration import Migrator
    from dray.cli.workflows.swarm.swarm_services import SwarmServices

    cluster = CachedCluster(ContextConnector(context), clock)
    swarm = SwarmServices(engine, clock, timeout_s)
    try:
        async with cluster.client() as client:
            await Migrator(swarm, client, context, clock, timeout_s).copy_node_settings(plan)
        for step in steps:
            projects = tuple(stack.project for stack in step)
            context.warn(f"moving {', '.join(projects)}")
            async with cluster.client() as client:
                await _import_secrets(listing, step, cluster, client, engine, clock)
                migrator = Migrator(swarm, client, context, clock, timeout_s)
                pause_s = await migrator.migrate_step(step)
            yield CompletedMigrationStep(projects, pause_s)
    finally:
        await cluster.close()


async def _import_secrets(
    listing: SwarmSnapshot,
    step: Sequence[StackMigration],
    cluster: CachedCluster,
    client: Client,
    engine: EngineClient,
    clock: Clock,
) -> None:
    """Give the cluster the secrets that a step needs and that it has not yet."""
    from dray.cli.workflows.swarm.secret_extraction import extract_secrets

    existing = index_resource_names(stored.spec for stored in await cluster.fetch_projects(client))[
        "secrets"
    ]
    needed = {name for stack in step for name in stack.secrets} - existing.keys()
    listed = [secret for secret in listing.secrets if get_resource_name(secret) in needed]
    if not listed:
        return
    contents = await extract_secrets(engine, clock, listed)
    secrets = tuple(SecretSpec(name, name, content=content) for name, content in contents.items())
    await client.apply_project(ProjectSpec(SECRETS_PROJECT, secrets=secrets), is_partial=True)
