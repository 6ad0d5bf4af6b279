"""Drives the stored takeovers on the leader. Each step may be repeated, so any leader continues.

    STOPPING ─▶ STARTING ─▶ DONE ─▶ CLOSING ─▶ CLOSED
        └──────────┴─────────┴─▶ RETURNING ─▶ RETURNED

Tasks start only in STARTING, which is stored after the node has confirmed that no container of
Compose runs. Those start again only after the node has confirmed that no task does.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from dray.cluster.problem_kinds import ProblemKind
from dray.cluster.relay_messages import OpenRelay
from dray.daemon.failures import log_failure
from dray.errors import DrayError, ErrorCode
from dray.model import EventKind, EventLevel
from dray.names import RequestId
from dray.scheduler.application.feature import Application
from dray.scheduler.commands.commit import Committer, WriteIntent
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.commands.event_commit import commit_with_events
from dray.scheduler.features.projects.log_tails import add_log_tails
from dray.scheduler.features.takeovers.core import progress, writes
from dray.scheduler.features.takeovers.core.image_names import list_leftover_names
from dray.scheduler.features.takeovers.logins import find_project_login, update_login
from dray.scheduler.features.takeovers.node_calls import send_command
from dray.scheduler.nodes.images import ask_node
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.events import EventDraft
from dray.scheduler.store.core.keys import takeover_key
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Compare, Delete, Operation, Put
from dray.utils.polling import poll
from dray.utils.timeouts import cancel_and_wait
from dray.views import (
    ComposeAction,
    ComposeCommand,
    EndTakeoverResponse,
    Problem,
    StorageAnswer,
    StorageQuery,
    StorageRemoval,
    StorageRemoved,
    Takeover,
    TakeoverPhase,
)

POLL_INTERVAL_S: Final = 0.25
IDLE_INTERVAL_S: Final = 60.0
RETRY_INTERVAL_S: Final = 1.0
SAVE_RETRY_INTERVAL_S: Final = 60.0
FAILING_TIMEOUT_S: Final = 30.0  # a service may crash until its database accepts connections
RESUME_ATTEMPTS_MAX: Final = 3
RETENTION_S: Final = 30 * 86_400.0  # of a takeover whose project is gone
_TEXT_CHARS_MAX: Final = 500
_STORAGE_TIMEOUT_S: Final = 10.0


class TakeoverLoop:
    """The takeovers of one leader term."""

    def __init__(self, app: Application, fence: Compare) -> None:
        environment = self._environment = app.environment
        self._states = app.states
        self._fence = fence
        self._committer = Committer(
            environment.store, environment.mirror, clock=environment.clock, ids=environment.ids
        )

    async def run(self) -> None:
        """Give each takeover that has a step to take a task of its own, until cancelled."""
        mirror, workers = self._environment.mirror, dict[str, asyncio.Task[None]]()
        await mirror.wait_revision(self._fence.revision)
        try:
            while True:
                snapshot = mirror.snapshot
                workers = {project: task for project, task in workers.items() if not task.done()}
                for project, takeover in snapshot.takeovers.items():
                    if project not in workers and self._is_due(snapshot, takeover):
                        workers[project] = asyncio.create_task(self._drive(project), name="import")
                idle_s = RETRY_INTERVAL_S if workers else IDLE_INTERVAL_S
                await mirror.sleep_until_next_poll(
                    snapshot.revision, self._environment.clock, POLL_INTERVAL_S, idle_s
                )
        finally:
            for task in workers.values():
                await cancel_and_wait(task)

    def _is_due(self, snapshot: Snapshot, takeover: Takeover) -> bool:
        if takeover.is_running or takeover.phase is TakeoverPhase.CLOSING:
            return True
        if takeover.keeps_containers and progress.find_closing_reason(snapshot, takeover):
            return True
        if progress.needs_saving(snapshot, takeover):
            return True
        age_s = self._environment.clock.unix_s() - takeover.started_unix_s
        if takeover.project in snapshot.projects or age_s <= RETENTION_S:
            return False
        # The server's scripts may deploy it again, and its login is managed through the import.
        has_scripts = takeover.has_plugin or find_project_login(snapshot, takeover) is not None
        if has_scripts and takeover.node_id in snapshot.nodes and not takeover.is_given_back:
            return False
        # A removed project may return to its data, and then needs its names and its guard again.
        pins = (pin for pin in snapshot.volume_pins.values() if not pin.is_removed)
        is_needed = takeover.hostnames or not takeover.is_given_back
        return not (is_needed and any(pin.project == takeover.project for pin in pins))

    async def _drive(self, project: str) -> None:
        environment = self._environment
        while True:
            takeover = None
            try:
                snapshot = environment.mirror.snapshot
                takeover = snapshot.takeovers.get(project)
                if takeover is None or not self._is_due(snapshot, takeover):
                    return
                await self._take_step(snapshot, takeover)
            except DrayError as error:
                with log_failure(environment.log, "import state not stored", DrayError):
                    if takeover is not None:
                        problem = f"{takeover.node}: {error.message}"[:_TEXT_CHARS_MAX]
                        await self._store(takeover, replace(takeover, problem=problem))
                await environment.clock.sleep(RETRY_INTERVAL_S)
            except Exception as error:
                environment.log.error("import crashed", project=project, exc_info=error)
                await environment.clock.sleep(IDLE_INTERVAL_S)

    async def _take_step(self, snapshot: Snapshot, takeover: Takeover) -> None:
        is_node_removed = takeover.node_id not in snapshot.nodes
        if takeover.phase in (TakeoverPhase.STOPPING, TakeoverPhase.RETURNING):
            await update_login(self._environment, self._fence, takeover)
        if takeover.is_running and is_node_removed:
            await self._abandon(takeover)
        elif takeover.phase is TakeoverPhase.STOPPING:
            await self._stop_containers(snapshot, takeover)
        elif takeover.phase is TakeoverPhase.STARTING:
            await self._watch_tasks(takeover)
        elif takeover.phase is TakeoverPhase.RETURNING:
            await self._resume_containers(takeover)
        elif takeover.phase is TakeoverPhase.CLOSING:
            if not is_node_removed:
                await self._send(takeover, ComposeAction.REMOVE)
            closed = replace(takeover, phase=TakeoverPhase.CLOSED, containers=(), problem="")
            text = f"Compose's containers are no longer kept: {takeover.closing_reason}"
            await self._store(takeover, closed, text)
        elif takeover.keeps_containers and (
            why := progress.find_closing_reason(snapshot, takeover)
        ):
            closing = replace(takeover, phase=TakeoverPhase.CLOSING, closing_reason=why)
            await self._store(takeover, closing)
        elif progress.needs_saving(snapshot, takeover):
            await self._save_later(takeover)
        else:
            await self._commit(snapshot, takeover, [Delete(takeover_key(takeover.project))])

    async def _stop_containers(self, snapshot: Snapshot, takeover: Takeover) -> None:
        if verdicts := list(progress.list_inherited_verdicts(snapshot, takeover)):
            await self._commit(snapshot, takeover, verdicts)
            return
        try:
            await self._send(takeover, ComposeAction.STOP)
        except DrayError as error:
            if not _is_refusal(error):
                raise
            await self._return(takeover, error.message)
            return
        await self._store(takeover, replace(takeover, phase=TakeoverPhase.STARTING, problem=""))

    async def _watch_tasks(self, takeover: Takeover) -> None:
        """Wait until the tasks serve or have failed; time counts only while their node reports."""
        project, clock = takeover.project, self._environment.clock
        failing_since_s: dict[str, float] = {}
        pending: dict[str, str] = {}
        async for waited_s in poll(clock, POLL_INTERVAL_S, takeover.timeout_s):
            state = self._states.current()
            record = state.snapshot.projects.get(project)
            if state.snapshot.takeovers.get(project) != takeover:
                return
            if record is None or record.is_removing:
                await self._return(takeover, "the project was removed during its import")
                return
            problem = "" if progress.is_node_ready(state, takeover) else "the node is not ready"
            if problem or takeover.problem:
                problem = problem and f"{takeover.node}: {problem}"
                await self._store(takeover, replace(takeover, problem=problem))
                await clock.sleep(POLL_INTERVAL_S)
                return
            services = progress.assess_services(state, takeover)
            if not (pending := services.pending):
                text = f"imported from `docker compose` on {takeover.node}"
                why = progress.find_closing_reason(state.snapshot, takeover)
                phase = TakeoverPhase.CLOSING if why else TakeoverPhase.DONE
                done = replace(takeover, phase=phase, closing_reason=why)
                await self._store(takeover, done if why else await self._save(done), text)
                return
            failing_since_s = {n: failing_since_s.get(n, waited_s) for n in services.failing}
            lasting = (n for n, s in failing_since_s.items() if waited_s - s >= FAILING_TIMEOUT_S)
            if name := next(iter(services.failed), "") or next(lasting, ""):
                await self._return(takeover, f"{name} does not serve: {pending[name]}", name)
                return
        stages = {container.service: container.stage for container in takeover.containers}
        name = min(pending, key=lambda name: (name not in failing_since_s, stages[name]))
        failure = f"{name} does not serve after {takeover.timeout_s:g} s: {pending[name]}"
        await self._return(takeover, failure, name)

    async def _save(self, takeover: Takeover) -> Takeover:
        """Have the node replace Compose's containers by files; return the takeover after that."""
        try:
            await self._send(takeover, ComposeAction.SAVE)
        except DrayError as error:
            # A node that is down is reported anyway, and an older one will be upgraded.
            problem = f"{takeover.node}: {error.message}" if _is_refusal(error) else ""
            return replace(takeover, problem=problem[:_TEXT_CHARS_MAX])
        return replace(takeover, is_saved=True, problem="")

    async def _save_later(self, takeover: Takeover) -> None:
        """Save what an earlier release or a failure has left; an attempt may read whole images."""
        mirror, clock = self._environment.mirror, self._environment.clock
        await self._store(takeover, after := await self._save(takeover))
        async for _ in poll(clock, RETRY_INTERVAL_S, SAVE_RETRY_INTERVAL_S):
            snapshot = mirror.snapshot
            is_changed = snapshot.takeovers.get(after.project) != after
            if after.is_saved or is_changed or progress.find_closing_reason(snapshot, after):
                return

    async def _return(self, takeover: Takeover, failure: str, service: str = "") -> None:
        """Remove the project, and store why."""
        environment, project = self._environment, takeover.project
        problem = Problem(ProblemKind.REPLICAS, project=project, service=service)
        (problem,) = await add_log_tails(environment.relays, self._states.current(), [problem])
        failed = replace(
            takeover, failure=failure[:_TEXT_CHARS_MAX], log_tail=problem.log_lines, problem=""
        )
        request_id = RequestId(environment.ids.new())
        call = WriteContext(request_id, environment.clock.unix_s())

        def draft(snapshot: Snapshot) -> Draft:
            if snapshot.takeovers.get(project) != takeover:  # a user has ended it
                return Draft((), (), snapshot, EndTakeoverResponse())
            made = writes.return_project(snapshot, failed, call)
            return replace(made, compares=(*made.compares, self._fence))

        outcome = await self._committer.write(WriteIntent(request_id, "EndTakeover", b""), draft)
        await environment.mirror.wait_revision(outcome.revision)

    async def _resume_containers(self, takeover: Takeover) -> None:
        clock = self._environment.clock
        if progress.may_have_tasks(state := self._states.current(), takeover.project):
            is_ready = progress.is_node_ready(state, takeover)
            problem = "" if is_ready else f"{takeover.node}: the node is not ready"
            await self._store(takeover, replace(takeover, problem=problem))
            await clock.sleep(POLL_INTERVAL_S)
            return
        for _ in range(RESUME_ATTEMPTS_MAX):
            try:
                await self._send(takeover, ComposeAction.RESUME)
                problem = ""
                break
            except DrayError as error:
                if not _is_refusal(error):
                    raise
                problem = error.message[:_TEXT_CHARS_MAX]
        if not problem:
            with log_failure(self._environment.log, "image names not removed", DrayError):
                await self._remove_image_names(takeover)
        returned = replace(takeover, phase=TakeoverPhase.RETURNED, problem=problem)
        reasons = filter(None, (takeover.failure, problem and f"but {problem}"))
        text = "; ".join((f"returned to `docker compose` on {takeover.node}", *reasons))
        await self._store(takeover, returned, text)

    async def _remove_image_names(self, takeover: Takeover) -> None:
        """Remove dray's second names, or a prune under Compose would take the users' tags."""
        relays, node_id = self._environment.relays, takeover.node_id
        request = OpenRelay(storage=StorageQuery())
        parts = await ask_node(relays, node_id, request, StorageAnswer, _STORAGE_TIMEOUT_S)
        images = (image for part in parts for image in part.images)
        if names := list_leftover_names(
            self._environment.mirror.snapshot, takeover.project, images
        ):
            request = OpenRelay(remove_storage=StorageRemoval(names))
            await ask_node(relays, node_id, request, StorageRemoved, _STORAGE_TIMEOUT_S)

    async def _abandon(self, takeover: Takeover) -> None:
        """End a takeover whose node has left the cluster."""
        text = f"node {takeover.node} was removed"
        if takeover.phase is not TakeoverPhase.RETURNING:
            await self._return(takeover, text)
            return
        problem = f"{text}: run `docker compose up -d --force-recreate` there"
        returned = replace(takeover, phase=TakeoverPhase.RETURNED, problem=problem)
        await self._store(takeover, returned, problem)

    async def _send(self, takeover: Takeover, action: ComposeAction) -> None:
        installs_plugin = takeover.has_plugin and action is ComposeAction.STOP
        command = ComposeCommand(
            action, takeover.project, takeover.containers, installs_plugin=installs_plugin
        )
        await send_command(self._environment.relays, takeover.node_id, command, None)

    async def _store(self, before: Takeover, after: Takeover, event: str = "") -> None:
        """Replace a takeover, unless a user has changed it meanwhile."""
        snapshot = self._environment.mirror.snapshot
        if after != before and snapshot.takeovers.get(before.project) == before:
            put = Put(takeover_key(after.project), encode(after))
            await self._commit(snapshot, after, [put], event)

    async def _commit(
        self,
        snapshot: Snapshot,
        takeover: Takeover,
        operations: Sequence[Operation],
        event: str = "",
    ) -> None:
        environment, project = self._environment, takeover.project
        level = EventLevel.WARNING if takeover.failure or takeover.problem else EventLevel.INFO
        reason = f"import {takeover.phase.name.lower()}"
        events = [EventDraft(EventKind.PROJECT, level, project, event, reason)] if event else []
        now_unix_s, keys = environment.clock.unix_s(), (takeover_key(project),)
        if revision := await commit_with_events(
            environment.store, snapshot, self._fence, now_unix_s, operations, events, keys
        ):
            await environment.mirror.wait_revision(revision)
        else:
            await environment.clock.sleep(POLL_INTERVAL_S)


def _is_refusal(error: DrayError) -> bool:
    """Return whether the node has tried and cannot; after any other error the step is repeated."""
    return error.code is ErrorCode.FAILED_PRECONDITION and not error.retryable
