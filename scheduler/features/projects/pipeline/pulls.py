"""Handles `PullImages`: resolves tags anew, and gets their images onto the nodes.

No service changes. The project's table says what each tag means from then on, and the next
deployment uses that. The nodes' own tags move too, above all on the node where the command runs.
A tag keeps its meaning if its image cannot be pulled.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from dray.access.identity import parse_user_name
from dray.api.v1 import cluster_pb2
from dray.convert import from_proto, to_proto
from dray.errors import DrayError, InvalidRequest
from dray.images import full_name
from dray.model import ImagePin, ServiceSpec
from dray.names import check_project_name, id_bytes
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.access.core.policy.enforcement import find_tenant
from dray.scheduler.application.feature import Handlers
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.commands.core.image_table import ImageTable
from dray.scheduler.commands.core.tag_pins import TAGS_PER_REQUEST_MAX, set_tag_pins
from dray.scheduler.features.images.core.node_tags import add_seen_tags
from dray.scheduler.features.images.core.pulls import PendingPull, TagComparison, plan_pulls
from dray.scheduler.features.images.lookups import Fetching, start_findings
from dray.scheduler.features.projects.pipeline.calls import SchedulerCalls
from dray.scheduler.features.projects.pipeline.images import INLINE_SERVICES_MAX, open_node_images
from dray.scheduler.features.projects.pipeline.node_tags import TagMover, find_own_node
from dray.scheduler.store.core.snapshot import Snapshot
from dray.utils.concurrency import gather_or_cancel
from dray.utils.timeouts import cancel_and_wait
from dray.views import ImageInfo, PullImagesResponse, PullOptions, PullResult, PullStatus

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
        sees_nodes = find_tenant(snapshot, parse_user_name(request.header.caller), project) is None
        own_node = find_own_node(nodes, options.host) if sees_nodes else ""
        findings = start_findings(nodes, (own_node, *(task.node_name for task in tasks)))
        comparison = TagComparison(snapshot, project, options, tasks, own_node)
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
        mover = TagMover(images, fetching, snapshot, findings, own_node)
        retagged = comparison.list_retagged(services, results) if sees_nodes else set()
        found: dict[str, dict[str, ImageInfo]] = {}  # by tag and node

        async def fetch(pull: PendingPull) -> DrayError | None:
            tag = full_name(pull.display_name)
            if retagged.isdisjoint(pull.services):
                return await fetching.fetch(pull)
            earlier = await mover.look_up_earlier(pull)
            if error := await fetching.fetch(pull):
                return error
            moved, error = await mover.move(pull)
            found[tag] = earlier | found.get(tag, {}) | moved
            return error

        errors = zip(pulls, await gather_or_cancel(map(fetch, pulls)), strict=True)
        reasons = {name: error.message for pull, error in errors if error for name in pull.services}
        results = [
            replace(one, status=PullStatus.FAILED, reason=reasons[one.service])
            if one.service in reasons
            else one
            for one in results
        ]
        if moves := comparison.list_moves(services, results):
            await self._write(request, moves, found, own_node)
        return results

    async def _write(
        self,
        request: Any,
        digests: Mapping[str, str],
        found: Mapping[str, Mapping[str, ImageInfo]],
        own_node: str,
    ) -> None:
        """Store what the tags mean now, and what they name on the nodes."""
        project = request.project
        write = cluster_pb2.SetTagPinsRequest(header=request.header, project=project)
        write.write.request_id = id_bytes(self._environment.ids.new())

        def draft(snapshot: Snapshot, call: WriteContext) -> Draft:
            table = ImageTable(snapshot, project)
            seen = {
                tag: add_seen_tags(table.list_seen_tags(tag), found[tag], call.now_unix_s, own_node)
                for tag in found.keys() & digests.keys()
            }
            return set_tag_pins(snapshot, project, digests, call, seen)

        await self._writer.commit_or_dry_run(write, draft, is_large=True)
