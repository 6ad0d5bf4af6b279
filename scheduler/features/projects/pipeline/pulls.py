"""Handles `PullImages`: resolves tags anew, and gets their images onto the nodes.

No service changes. The project's table says what each tag means from then on, and the next
deployment uses that. A tag keeps its meaning if its image cannot be pulled.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import replace
from typing import Any

from dray.access.identity import parse_user_name
from dray.api.v1 import cluster_pb2
from dray.convert import from_proto, to_proto
from dray.errors import InvalidRequest
from dray.model import ImagePin, ServiceSpec
from dray.names import check_project_name, id_bytes
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.access.core.policy.enforcement import find_tenant
from dray.scheduler.application.feature import Handlers
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.commands.core.tag_pins import TAGS_PER_REQUEST_MAX
from dray.scheduler.features.images.core.pulls import TagComparison, plan_pulls
from dray.scheduler.features.images.lookups import Fetching, start_findings
from dray.scheduler.features.projects.pipeline.calls import SchedulerCalls
from dray.scheduler.features.projects.pipeline.images import INLINE_SERVICES_MAX, open_node_images
from dray.utils.concurrency import gather_or_cancel
from dray.utils.timeouts import cancel_and_wait
from dray.views import (
    PullImagesResponse,
    PullOptions,
    PullResult,
    PullStatus,
    SetTagPinsResponse,
)

_SERVICES_MAX = 10 * TAGS_PER_REQUEST_MAX


class PullHandlers(Handlers):
    """The leader's handler of `dray pull`."""

    @Rpc("PullImages", Right.DEPLOY, Routing.LEADER)
    async def pull_images(self, request: Any) -> AsyncIterator[Any]:
        """Stream the progress of the pulls, and then a result for each service."""
        check_project_name(request.project)
        if max(len(request.services), len(request.options.builds)) > _SERVICES_MAX:
            raise InvalidRequest(f"a pull has at most {_SERVICES_MAX} services")
        queue: asyncio.Queue[PullImagesResponse | None] = asyncio.Queue()
        queue.put_nowait(PullImagesResponse(self._build_header()))
        work = asyncio.create_task(self._pull(request, queue.put_nowait))
        work.add_done_callback(lambda _: queue.put_nowait(None))
        try:
            while (event := await queue.get()) is not None:
                yield to_proto(event, cluster_pb2.PullImagesResponse)
        finally:
            await cancel_and_wait(work)
            if not work.cancelled():
                work.exception()  # a client that has left does not get it
        for result in work.result():
            yield to_proto(PullImagesResponse(result=result), cluster_pb2.PullImagesResponse)

    async def _pull(
        self, request: Any, send: Callable[[PullImagesResponse], None]
    ) -> Sequence[PullResult]:
        project, snapshot = request.project, self._environment.mirror.snapshot
        parsed = (from_proto(spec, ServiceSpec, name="services") for spec in request.services)
        services = await asyncio.to_thread(list, parsed)
        options = await asyncio.to_thread(from_proto, request.options, PullOptions, name="options")
        calls = SchedulerCalls(self._app, request.header)
        images = open_node_images(calls, project, request.registry_credentials)
        nodes = (await calls.list_nodes()).nodes
        tasks = (await calls.list_tasks(project)).tasks if project in snapshot.projects else ()
        findings = start_findings(nodes, (task.node_name for task in tasks))
        comparison = TagComparison(snapshot, project, options, tasks)
        sees_nodes = find_tenant(snapshot, parse_user_name(request.header.caller)) is None
        results = await images.decide(
            lambda: comparison.compare(services, findings, sees_nodes=sees_nodes),
            findings,
            is_large=len(services) > INLINE_SERVICES_MAX,
        )
        if options.dry_run:
            return results
        pins = {one.service: ImagePin(one.newest_digest) for one in results if one.newest_digest}
        pinned = [
            replace(spec, image_pin=pins[spec.name]) for spec in services if spec.name in pins
        ]
        anywhere = tuple(findings.platforms)[:1]  # for a service that no node can run yet
        pulls = [replace(p, nodes=p.nodes or anywhere) for p in plan_pulls(pinned, nodes, tasks)]
        fetching = Fetching(
            images,
            lambda progress: send(PullImagesResponse(progress=progress)),
            lambda text: send(PullImagesResponse(warning=text)),
        )
        errors = zip(pulls, await gather_or_cancel(map(fetching.fetch, pulls)), strict=True)
        reasons = {name: error.message for pull, error in errors if error for name in pull.services}
        results = [
            replace(one, status=PullStatus.FAILED, reason=reasons[one.service])
            if one.service in reasons
            else one
            for one in results
        ]
        if moves := comparison.list_moves(services, results):
            write = cluster_pb2.SetTagPinsRequest(project=project)
            write.write.request_id = id_bytes(self._environment.ids.new())
            for tag, digest in sorted(moves.items()):
                write.digests.add(key=tag, value=digest)
            await calls.call(write, SetTagPinsResponse)
        return results
