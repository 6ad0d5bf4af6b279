"""Handles the RPCs that deploy a project which the client has loaded or made."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import weakref
from collections.abc import AsyncIterator, Iterator
from typing import Any, Final

from dray.api.v1 import cluster_pb2, deploy_pb2, types_pb2
from dray.convert import from_proto, refuse_unknown_fields, to_proto
from dray.deploy.trusted_ranges import find_docker_ranges
from dray.errors import InvalidRequest
from dray.images import is_digest, is_reference
from dray.model import ProjectSpec
from dray.names import check_project_name
from dray.scheduler.access.core.permissions import Right, Rule
from dray.scheduler.application.feature import Application, Handlers
from dray.scheduler.application.rpc import Rpc
from dray.scheduler.commands.commit import WriteIntent
from dray.scheduler.commands.writer import request_id_of
from dray.scheduler.features.projects.core.secrets import restart_users
from dray.scheduler.features.projects.large_projects import receive_project, split_message
from dray.scheduler.features.projects.pipeline import pipeline
from dray.scheduler.features.projects.pipeline.pipeline import DeployCall, Deployed
from dray.scheduler.features.projects.writes import ApplyDrafter, parse_source
from dray.scheduler.state.environment import HandlerResult
from dray.utils.timeouts import cancel_and_wait
from dray.views import ChangeKind, DeployNeed, DeployNotice, ImageProgress, LocalBuild, Submission

HEARTBEAT_INTERVAL_S: Final = 2.0  # a client gives up on a scheduler that is silent for 10 s
_WAIT_S_MAX: Final = 7 * 86_400.0
_PLATFORMS_CHARS_MAX: Final = 1_024
_PROGRESS_BACKLOG_MAX: Final = 16  # beyond it a slow client misses progress, but nothing else


def format_warning(notice: DeployNotice, position: str = "") -> str:
    """Return a notice as a response's header has it: only a warning has no label."""
    label = "" if notice.label == "warning" else f"{notice.label}: "
    return f"{label}{position}: {notice.message}" if position else label + notice.message


class DeployHandlers(Handlers):
    """One scheduler's handlers.

    To bound its memory, it receives one project in parts at a time, and holds one for each caller.
    """

    def __init__(self, app: Application) -> None:
        super().__init__(app)
        self._upload_lock = asyncio.Lock()
        self._locks_by_caller = weakref.WeakValueDictionary[str, asyncio.Lock]()

    @Rpc("Deploy", Right.DEPLOY, reads_all_requests=True)
    async def deploy(self, opened: Any, requests: AsyncIterator[Any]) -> AsyncIterator[Any]:
        """Run the pipeline for a submission, and stream its events."""
        queue: asyncio.Queue[Any] = asyncio.Queue()

        def send(**event: Any) -> None:
            queue.put_nowait(cluster_pb2.DeployResponse(**event))

        def show_progress(progress: ImageProgress) -> None:
            if progress.is_finished or progress.summary or queue.qsize() < _PROGRESS_BACKLOG_MAX:
                send(progress=to_proto(progress, deploy_pb2.ImageProgress))

        # A pull or a migration can take hours, for which other users must not wait.
        own_lock = self._locks_by_caller.setdefault(opened.header.caller, asyncio.Lock())
        async with own_lock if opened.more_count else contextlib.nullcontext():
            async with self._upload_lock if opened.more_count else contextlib.nullcontext():
                project, digest = await receive_project(opened, requests)
            submission = await asyncio.to_thread(_parse_submission, opened, project)
            call = DeployCall(
                cluster_pb2.ApplyProjectRequest(
                    header=opened.header,
                    write=opened.write,
                    registry_credentials=opened.registry_credentials,
                ),
                WriteIntent(request_id_of(opened.write), "ApplyProject", digest),
                lambda notice: send(notice=to_proto(notice, deploy_pb2.DeployNotice)),
                show_progress,
                lambda text: send(waiting=text),
            )
            send(header=to_proto(self._build_header(), types_pb2.ResponseHeader))
            # As a task of its own, it does not wait for a client that reads slowly.
            work = asyncio.create_task(pipeline.deploy(self._app, call, project, submission))
            work.add_done_callback(lambda _: queue.put_nowait(None))
            try:
                while (event := await _get_event(queue)) is not None:
                    yield event
            finally:
                await cancel_and_wait(work)
                if not work.cancelled():
                    work.exception()  # a client that has left does not get it
        for response in self._encode_outcome(work.result(), submission):
            yield response

    def _encode_outcome(
        self, outcome: Deployed | DeployNeed, submission: Submission
    ) -> Iterator[Any]:
        if isinstance(outcome, DeployNeed):
            yield cluster_pb2.DeployResponse(need=to_proto(outcome, deploy_pb2.DeployNeed))
            return
        response = outcome.result.build_response(self._environment)
        if not submission.run:  # a run waits for the services that are left alone, too
            orphans = set(outcome.orphans)
            shown = tuple(
                change
                for change in response.services
                if change.kind is not ChangeKind.KEPT or change.service in orphans
            )
            response = dataclasses.replace(response, services=shown)
        for part in split_message(to_proto(response, cluster_pb2.ApplyProjectResponse)):
            yield cluster_pb2.DeployResponse(part=part)
        yield cluster_pb2.DeployResponse(result=to_proto(outcome.summary, deploy_pb2.DeployResult))

    @Rpc("ApplyProject", Right.DEPLOY, rules=Rule.TASK_WRITE)
    async def apply_project(self, request: cluster_pb2.ApplyProjectRequest) -> HandlerResult:
        """Apply a project, or preview the result."""
        if not request.HasField("project"):
            raise InvalidRequest("project is missing", context={"field": "project"})
        refuse_unknown_fields(request.project, name="project")
        spec = from_proto(request.project, ProjectSpec, name="project")
        if request.updates_users and (spec.services or not request.is_partial):
            raise InvalidRequest("updates_users needs is_partial, and a project without services")
        intent = WriteIntent.from_request(request_id_of(request.write), request)
        draft = restart_users if request.updates_users else None
        return await self.apply_spec(request, spec, intent, draft)

    @Rpc("ApplyLargeProject", Right.DEPLOY, rules=Rule.TASK_WRITE, reads_all_requests=True)
    async def apply_large_project(
        self, first: Any, requests: AsyncIterator[Any]
    ) -> AsyncIterator[Any]:
        """Apply a project that arrives in parts, or preview the result."""
        async with self._upload_lock:
            spec, digest = await receive_project(first, requests)
            intent = WriteIntent(request_id_of(first.write), "ApplyProject", digest)
            result = await self.apply_spec(first, spec, intent)
        response = result.build_response(self._environment)
        for part in split_message(to_proto(response, cluster_pb2.ApplyProjectResponse)):
            yield cluster_pb2.ApplyLargeProjectResponse(part=part)

    async def apply_spec(
        self,
        request: cluster_pb2.ApplyProjectRequest,
        spec: ProjectSpec,
        intent: WriteIntent,
        draft: ApplyDrafter | None = None,
    ) -> HandlerResult:
        """Run the pipeline for a project without files, and return the result with its warnings."""
        notices: list[DeployNotice] = []
        # The caller of a project from files has checked them, with the files that they mount.
        is_checked = request.HasField("source") or not spec.services
        ranges = () if is_checked else await asyncio.to_thread(find_docker_ranges, spec)
        call = DeployCall(request, intent, notices.append, draft=draft)
        result = await pipeline.apply(self._app, call, spec, Submission(docker_ranges=ranges))
        return result.with_warnings(map(format_warning, notices))


def _parse_submission(opened: Any, project: ProjectSpec) -> Submission:
    check_project_name(project.name)
    refuse_unknown_fields(opened.submission, name="submission")
    submission = from_proto(opened.submission, Submission, name="submission")
    # A plan compares the source, and stores its commit with images, before a write checks it.
    submission = dataclasses.replace(submission, source=parse_source(opened.submission))
    times_s = (submission.wait_s, submission.images.pull_timeout_s)
    if not all(0 <= time_s <= _WAIT_S_MAX for time_s in times_s):
        raise InvalidRequest("a timeout is from 0 to a week", context={"field": "submission"})
    if submission.images.pull not in ("", "always", "missing", "never"):
        raise InvalidRequest("pull must be always, missing, never or empty")
    if not all(map(_is_valid_build, submission.images.builds)):
        raise InvalidRequest("a build has an invalid name", context={"field": "submission.images"})
    if submission.run and all(spec.name != submission.run for spec in project.services):
        raise InvalidRequest(
            "the project lacks the service to run", context={"field": "submission"}
        )
    return submission


def _is_valid_build(build: LocalBuild) -> bool:
    platforms = (*build.platforms, *build.wanted_platforms)
    return (
        all(map(is_reference, (build.image, build.reference or build.image)))
        and (not build.content or is_digest(build.content))
        and len(",".join(platforms)) <= _PLATFORMS_CHARS_MAX
    )


async def _get_event(queue: asyncio.Queue[Any]) -> Any:
    """Return the next event, or in time an empty one."""
    try:
        return await asyncio.wait_for(queue.get(), HEARTBEAT_INTERVAL_S)
    except TimeoutError:
        return cluster_pb2.DeployResponse()
