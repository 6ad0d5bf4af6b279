"""Migrates stacks from a Swarm to dray, one step of the plan at a time.

A step can be interrupted at any point and retried: the files, projects and stopped services record
its progress. Until a step's services run on dray, the Swarm keeps running them, or gets them back.
"""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dray.access.registry_logins import read_registry_credentials
from dray.cli.workflows.swarm.core.plan import (
    MigrationPlan,
    MigrationStrategy,
    StackMigration,
    find_file_problems,
)
from dray.cli.workflows.swarm.output_directory import freeze_stack_files, load_stack
from dray.client import Write
from dray.compose import Loaded
from dray.deploy.waiting import check_result, name_services, wait_for_result
from dray.errors import DeadlineExceeded, DrayError, FailedPrecondition, NotFound
from dray.images import registry_of
from dray.model import ProjectSpec, PublishMode
from dray.utils.polling import poll
from dray.views import ChangeKind, ServiceAction, WaitGoal, WaitOutcome, WaitQuery, WaitResponse

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.cli.workflows.swarm.swarm_services import SwarmServices
    from dray.client import Client
    from dray.clock import Clock


_EARLY_START_TIMEOUT_S: Final = 30.0  # to start before the services they may need are stopped
_PORT_PUBLISH_TIMEOUT_S: Final = 40.0  # nodes check their ports at least every 30 s
_DRAIN_DELAY_S: Final = 3.0  # for requests in flight on the Swarm's containers
_POLL_INTERVAL_S: Final = 0.2


class Migrator:
    """Executes a migration plan."""

    def __init__(
        self,
        swarm: SwarmServices,
        client: Client,
        context: Context,
        clock: Clock,
        timeout_s: float,
    ) -> None:
        """Prepare without changing anything.

        Args:
            clock: For waits, and to measure downtime.
            timeout_s: How long a project may take to start.
        """
        self._swarm = swarm
        self._client = client
        self._context = context
        self._clock = clock
        self._timeout_s = timeout_s

    async def copy_node_settings(self, plan: MigrationPlan) -> None:
        """Give dray's nodes the labels and the availability that they have in the Swarm."""
        for node in plan.swarm_nodes:
            if node.is_joined and (node.labels or node.availability):
                await self._client.update_node(
                    node.name, labels=node.labels, availability=node.availability
                )

    async def migrate_step(self, step: Sequence[StackMigration]) -> float:
        """Move the stacks of one step.

        Returns:
            How long services have paused that cannot run on both sides at once.

        Raises:
            DrayError: They have not moved; the Swarm runs them as before.
        """
        loaded = [await asyncio.to_thread(self._load_project, stack) for stack in step]
        projects = [project for project in loaded if project.services]  # the others have completed
        credentials = await self._read_registry_logins(projects)
        for project in projects:
            await self._check_placeable(project, credentials)
        paused = _services_by_strategy(step, MigrationStrategy.PAUSED)
        ids = [service.swarm_id for stack in step for service in stack.services]
        pause_s = 0.0
        try:
            # Host-mode ports are taken over when a task starts; ingress ports can wait.
            await self._start_alongside_swarm(
                _with_port_takeover(projects, PublishMode.HOST), paused, credentials
            )
            if paused:
                started_s = self._clock.monotonic_s()
                await self._swarm.stop(paused.values())
                started = _with_port_takeover(projects, PublishMode.HOST)
                ran_s = await self._apply_and_wait(
                    started,
                    credentials,
                    _exclude_zero_replica_services(step, paused),
                    ignores_ports=True,
                )
                pause_s = max(0.0, ran_s - started_s)  # nothing may have had to run
            await self._apply_and_wait(_with_port_takeover(projects, *PublishMode), credentials)
            await self._wait_until_ports_published(projects)
            for stack in step:
                await asyncio.to_thread(freeze_stack_files, Path(stack.file))
        except BaseException:  # including a lost terminal while showing progress
            await self._roll_back(step)
            raise
        await self._clock.sleep(_DRAIN_DELAY_S)
        await self._swarm.remove(ids)
        await self._apply_and_wait(projects, credentials)
        return pause_s

    # --- before ---

    def _load_project(self, stack: StackMigration) -> ProjectSpec:
        loaded = load_stack(Path(stack.file), dict(self._context.settings.environment))
        awaited = [
            service.name
            for service in stack.services
            if service.strategy is not MigrationStrategy.ENDED
        ]
        problems = find_file_problems(loaded, stack.project, awaited)
        if problems or not isinstance(loaded, Loaded):  # it was changed while others moved
            raise FailedPrecondition(
                f"{stack.project} was not moved: {problems[0]}",
                hint="correct its file, and run the command again",
            )
        return loaded.project

    async def _read_registry_logins(self, projects: Iterable[ProjectSpec]) -> Mapping[str, bytes]:
        registries = {
            registry_of(service.task.container.image.reference)
            for project in projects
            for service in project.services
        }
        environment = dict(self._context.settings.environment)
        return await asyncio.to_thread(
            read_registry_credentials, registries, environment, self._context.warn
        )

    async def _check_placeable(
        self, project: ProjectSpec, credentials: Mapping[str, bytes]
    ) -> None:
        """Refuse a project that would not run, before anything is changed."""
        reply = await self._client.apply_project(
            project, Write(dry_run=True), registry_credentials=credentials
        )
        for pending in reply.unplaced:
            if pending.slots and pending.slots[0].project == project.name:
                service = pending.slots[0].service
                raise FailedPrecondition(
                    f"no dray node can run {project.name}/{service}: {pending.summary}",
                    hint=(
                        "nothing was changed; correct that, or its file, and run the command again"
                    ),
                )

    # --- on dray ---

    async def _start_alongside_swarm(
        self,
        projects: Iterable[ProjectSpec],
        paused: Mapping[tuple[str, str], str],
        credentials: Mapping[str, bytes],
    ) -> None:
        """Start the services that can run beside the Swarm's, and wait until they converge.

        If other services are to be paused, these may depend on them, so the wait is limited and its
        failure ignored.
        """
        parts = []
        for project in projects:
            services = [
                service
                for service in project.services
                if (project.name, service.name) not in paused
            ]
            if services:
                parts.append(dataclasses.replace(project, services=tuple(services)))
        if not paused:
            await self._apply_and_wait(parts, credentials, ignores_ports=True)
            return
        try:
            async with asyncio.timeout(_EARLY_START_TIMEOUT_S):
                await self._apply_and_wait(parts, credentials, ignores_ports=True)
        except TimeoutError, FailedPrecondition:
            # Only a head start; they are awaited again later.
            pass

    async def _apply_and_wait(
        self,
        projects: Iterable[ProjectSpec],
        credentials: Mapping[str, bytes],
        awaited: Collection[tuple[str, str]] = (),
        *,
        ignores_ports: bool = False,
    ) -> float:
        """Apply projects, and wait until they converge.

        Args:
            awaited: The (project, service) pairs whose start time is returned.
            ignores_ports: The Swarm still listens on the ports in ingress mode.

        Returns:
            When all awaited services first ran (monotonic); 0 if there were none.

        Raises:
            DeadlineExceeded: A project did not converge in time.
            FailedPrecondition: A project failed.
        """
        applied = []
        for project in projects:
            reply = await self._client.apply_project(project, registry_credentials=credentials)
            query = WaitQuery(
                project.name, reply.services, reply.revision, timeout_s=self._timeout_s
            )
            applied.append(dataclasses.replace(query, ignores_ports=ignores_ports))
        running_since_s = 0.0
        for query in applied:
            names = {service for project, service in awaited if project == query.project}
            running_since_s = max(running_since_s, await self._wait_until_converged(query, names))
        return running_since_s

    async def _wait_until_converged(self, query: WaitQuery, awaited: set[str]) -> float:
        """Wait for one project; return when all of the awaited services first ran."""
        from dray.cli.terminal.progress import progress_display

        ran_s, is_running = 0.0, dict[str, bool]()

        def note(response: WaitResponse) -> None:
            nonlocal ran_s
            show(response)
            for row in (row for row in response.services if row.service in awaited):
                is_running[row.service] = 0 < row.desired_slots <= row.ready_slots
            if is_running and not ran_s and all(is_running.values()):
                ran_s = self._clock.monotonic_s()

        with progress_display(self._context) as show:
            result = await wait_for_result(self._client, query, note)
        reason = "; ".join(result.reasons) or result.message
        if result.outcome is WaitOutcome.TIMED_OUT:
            raise DeadlineExceeded(
                f"{query.project} is still not running after {self._timeout_s:g} s: {reason}"
            )
        if result.outcome is not WaitOutcome.CONVERGED:
            raise FailedPrecondition(f"{query.project} is not running: {reason}")
        return ran_s

    async def _wait_until_ports_published(self, projects: Iterable[ProjectSpec]) -> None:
        """Wait until no node reports that another program still holds a published port."""
        names = {
            f"{project.name}/{service.name}" for project in projects for service in project.services
        }
        async for _ in poll(self._clock, _POLL_INTERVAL_S, _PORT_PUBLISH_TIMEOUT_S):
            nodes = (await self._client.list_nodes()).nodes
            conflicts = [
                f"{node.record.name}: {fault.message}"
                for node in nodes
                for fault in node.faults
                if names.intersection(fault.unpublished)
            ]
            if not conflicts:
                return
        for line in conflicts:
            self._context.warn(f"warning: {line}")

    # --- rollback ---

    async def _roll_back(self, step: Sequence[StackMigration]) -> None:
        """Remove what was started on dray, and restart the stopped Swarm services.

        Raises:
            DeadlineExceeded: dray's tasks do not stop, so the Swarm's services stay stopped.
        """
        paused = _services_by_strategy(step, MigrationStrategy.PAUSED)
        try:
            async with asyncio.timeout(self._timeout_s):
                for stack in step:
                    await self._remove_from_dray(stack)
        except (TimeoutError, DrayError) as error:
            names = ", ".join("/".join(key) for key in paused)
            reason = f" ({error.message})" if isinstance(error, DrayError) else ""
            raise DeadlineExceeded(
                f"dray's tasks did not stop{reason}, and {names or 'they'} must not run twice",
                hint="see `dray ps`; then run the command again",
            ) from error
        await self._swarm.start_again(paused.values())
        self._context.warn(f"the Swarm runs {', '.join(stack.project for stack in step)} again")

    async def _remove_from_dray(self, stack: StackMigration) -> None:
        """Remove a stack's services from dray, and its project if that has no others."""
        stack_names = {service.name for service in stack.services}
        deployed = (await self._client.list_services(stack.project)).services
        names = {service.record.spec.name for service in deployed}
        query = WaitQuery(stack.project, goal=WaitGoal.REMOVED, timeout_s=self._timeout_s)
        if names <= stack_names:
            try:
                header = (await self._client.remove_project(stack.project)).header
            except NotFound:
                return
        elif gone := sorted(names & stack_names):
            removal = self._client.control_services(stack.project, ServiceAction.REMOVE, gone)
            header = (await removal).header
            query = dataclasses.replace(query, changes=name_services(gone, ChangeKind.REMOVED))
        else:
            return
        query = dataclasses.replace(query, revision=header.store_revision)
        result = await wait_for_result(self._client, query)
        if result.outcome is not WaitOutcome.HOOK_FAILED:  # such a container has stopped too
            check_result(stack.project, result)


def _with_port_takeover(projects: Iterable[ProjectSpec], *modes: PublishMode) -> list[ProjectSpec]:
    """Return projects whose ports of some modes are taken over from the Swarm."""
    return [
        dataclasses.replace(
            project,
            services=tuple(
                dataclasses.replace(
                    service,
                    ports=tuple(
                        dataclasses.replace(port, takes_over=port.mode in modes)
                        for port in service.ports
                    ),
                )
                for service in project.services
            ),
        )
        for project in projects
    ]


def _exclude_zero_replica_services(
    step: Iterable[StackMigration], services: Collection[tuple[str, str]]
) -> set[tuple[str, str]]:
    """Return the given services except those scaled to 0."""
    idle = {
        (s.project, service.name) for s in step for service in s.services if service.replicas == "0"
    }
    return set(services) - idle


def _services_by_strategy(
    step: Iterable[StackMigration], move: MigrationStrategy
) -> dict[tuple[str, str], str]:
    """Return the ids of services that move in one way, by project and name."""
    return {
        (stack.project, service.name): service.swarm_id
        for stack in step
        for service in stack.services
        if service.strategy is move
    }
