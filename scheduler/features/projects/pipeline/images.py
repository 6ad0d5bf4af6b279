"""Chooses the images of a release, and has the nodes fetch and keep them before anything stops."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

from dray.access.identity import parse_user_name
from dray.api.v1 import cluster_pb2, types_pb2
from dray.cluster.platforms import find_targets
from dray.errors import DrayError, FailedPrecondition, NotFound, PermissionDenied
from dray.images import full_name, is_reference
from dray.model import NodeCondition, ProjectSpec
from dray.scheduler.access.core.permissions import may_see
from dray.scheduler.access.core.policy.enforcement import find_tenant
from dray.scheduler.commands.core.draft import WriteContext
from dray.scheduler.commands.core.image_table import ImageTable, follows_tag, get_reference, get_tag
from dray.scheduler.features.images.core.choice import ChoiceContext, ImageChoice, choose_images
from dray.scheduler.features.images.core.findings import Findings
from dray.scheduler.features.images.core.node_tags import add_seen_tags
from dray.scheduler.features.images.core.pulls import PendingPull, needs_pull, plan_pulls
from dray.scheduler.features.images.lookups import Fetching, NodeImages, start_findings
from dray.scheduler.features.projects.pipeline.calls import SchedulerCalls
from dray.scheduler.features.projects.pipeline.core.notice_log import NoticeLog
from dray.scheduler.features.projects.pipeline.core.scope import Scope
from dray.scheduler.features.projects.pipeline.node_tags import TagMover, find_own_node
from dray.scheduler.state.core.lookup import find_project, services_of
from dray.scheduler.store.core.snapshot import Snapshot
from dray.utils.concurrency import gather_or_cancel
from dray.views import ClientStep, DeployNeed, ImageProgress, Node, Submission, Task

PULL_TIMEOUT_S: Final = 1_800.0  # after that, the rollout starts without waiting for the images
HASTY_LOOKUP_TIMEOUT_S: Final = 2.0  # in a call that has no stream to keep its client waiting
INLINE_SERVICES_MAX: Final = 50  # whose images are chosen on the event loop


def open_node_images(calls: SchedulerCalls, project: str, logins: Iterable[Any]) -> NodeImages:
    """Return the nodes' images for the caller of `calls`, who has sent these registry logins."""
    header = types_pb2.RequestHeader()
    header.CopyFrom(calls.header)
    header.ClearField("caller")
    auths = {login.registry: login.auth for login in logins}
    return NodeImages(calls, replace(calls, header=header), project, auths)


class ImageStep:
    """The images of one plan: call `choose`, unless it is a dry run `fetch`, and then write."""

    def __init__(
        self,
        calls: SchedulerCalls,
        snapshot: Snapshot,
        submission: Submission,
        request: cluster_pb2.ApplyProjectRequest,
        notices: NoticeLog,
    ) -> None:
        """Decide from `snapshot`, on which the write of `request` is conditional."""
        self._calls, self._snapshot, self._notices = calls, snapshot, notices
        self._submission, self._is_dry_run = submission, request.write.dry_run
        self._name, self._user = request.project.name, parse_user_name(request.header.caller)
        self._images = open_node_images(calls, self._name, request.registry_credentials)
        self._stored = {name: old.spec for name, old in services_of(snapshot, self._name).items()}
        self._nodes: Sequence[Node] = ()
        self._tenant, self._own_node = find_tenant(snapshot, self._user, self._name), ""
        self._findings = Findings({}, has_all_nodes=False)
        self._is_hasty = False
        self._choice: ImageChoice | None = None

    async def choose(
        self, project: ProjectSpec, scope: Scope, read_unix_s: float | None
    ) -> ProjectSpec | DeployNeed:
        """Return the project with its images, or what the client has to build or send first.

        Args:
            read_unix_s: When the client read the files; the submission was sent `age_s` later.
        """
        self._check_promotion(self._submission.images.images_from)
        sent_unix_s = read_unix_s and read_unix_s + (self._submission.age_s or 0.0)
        choice = await self._decide(project, scope, sent_unix_s)
        self._notices.add(choice.notices)
        if choice.to_build:
            return DeployNeed(ClientStep.BUILD, images=tuple(choice.to_build))
        if choice.to_send:
            return DeployNeed(ClientStep.SEND_IMAGES, images=tuple(choice.to_send))
        return await self._accept(project, choice)

    async def identify(self, project: ProjectSpec, scope: Scope) -> ProjectSpec:
        """Return a project without files with its images, as far as a short call can tell."""
        if not all(is_reference(get_reference(spec)) for spec in project.services):
            return project  # the write refuses it
        self._is_hasty = True
        self._images = replace(self._images, timeout_s=HASTY_LOOKUP_TIMEOUT_S)
        return await self._accept(project, await self._decide(project, scope, None))

    async def _decide(
        self, project: ProjectSpec, scope: Scope, sent_unix_s: float | None
    ) -> ImageChoice:
        wanted, source = self._submission.images, self._submission.source
        now_unix_s = self._calls.app.environment.clock.unix_s()
        tasks: Sequence[Task] = ()
        try:
            self._nodes = (await self._calls.list_nodes(is_advice=True)).nodes
            is_pinned = all(spec.image_pin for spec in self._stored.values())
            has_leader = any(node.condition is NodeCondition.READY for node in self._nodes)
            if has_leader and self._stored and (wanted.builds or not is_pinned):
                tasks = await self._fetch_tasks(with_history=True)
        except DrayError:  # the images that the project has need no leader
            self._nodes = ()
        self._own_node = "" if self._tenant else find_own_node(self._nodes, wanted.host)
        waited_s = now_unix_s - (sent_unix_s or now_unix_s)
        builds = [
            b if b.age_s is None else replace(b, age_s=b.age_s + waited_s) for b in wanted.builds
        ]
        targets = {}
        if builds or wanted.images_from:
            deployed = ProjectSpec(self._name, tuple(self._stored.values()))
            current = (task for task in tasks if not task.is_replaced)
            targets = find_targets(project, deployed, self._nodes, current)
        context = ChoiceContext(
            self._snapshot,
            self._name,
            [spec for spec in project.services if spec.name not in scope.kept],
            replace(wanted, builds=tuple(builds)),
            now_unix_s,
            tasks,
            targets,
            self._tenant,
            source.commit.id if source and source.commit else "",
            scope.recreated,
            self._is_dry_run,
            self._own_node,
        )
        self._findings = findings = start_findings(self._nodes, self._list_preferred_nodes())
        is_large = max(len(project.services), len(builds)) > INLINE_SERVICES_MAX
        rule = partial(choose_images, context, findings)
        choice = await self._images.decide(rule, findings, is_large=is_large)
        if findings.in_registries and not (findings.platforms or self._is_hasty):
            # Rather than leave an image unpinned for want of a leader.
            await self._calls.list_nodes()
        return choice

    async def _accept(self, project: ProjectSpec, choice: ImageChoice) -> ProjectSpec:
        self._choice = choice
        for name, holders in choice.names.items() if not self._is_dry_run else ():
            await self._images.keep(name, holders)
        services = tuple(choice.services.get(spec.name, spec) for spec in project.services)
        return replace(project, services=services)

    def add_to(self, context: WriteContext) -> WriteContext:
        """Return the context of a write that stores the choice."""
        if self._choice is None:
            return context
        contents = tuple(self._choice.earlier_contents.items())
        return replace(context, tag_pins=self._choice.pins, earlier_contents=contents)

    async def fetch(self, show: Callable[[ImageProgress], None]) -> None:
        """Pull the new images. The safety of running tasks rests on the stop gate, not on this.

        Raises:
            FailedPrecondition: No node could get an image.
        """
        assert self._choice is not None
        choice = self._choice
        services = [
            spec
            for name, spec in choice.services.items()
            if name not in choice.unfetched and needs_pull(self._stored.get(name), spec)
        ]
        if not (services or choice.pulled):
            return
        tasks = await self._fetch_tasks(with_history=False) if self._stored else ()
        fetching = Fetching(self._images, show, self._notices.warn)

        async def fetch(pull: PendingPull) -> None:
            error = await fetching.fetch(
                pull, is_optional=self._stored.keys().isdisjoint(pull.services)
            )
            if isinstance(error, FailedPrecondition):
                error.message += "; nothing was changed"
                raise error

        timeout_s = self._submission.images.pull_timeout_s or PULL_TIMEOUT_S
        try:
            async with asyncio.timeout(timeout_s):
                await gather_or_cancel(map(fetch, plan_pulls(services, self._nodes, tasks)))
                if self._tenant is None:
                    await self._move_tags(fetching, {spec.name for spec in services}, tasks)
        except TimeoutError:
            self._notices.warn(
                f"new images are still being pulled after {timeout_s:g} s; continuing"
            )

    async def _move_tags(
        self, fetching: Fetching, fetched: Container[str], tasks: Sequence[Task]
    ) -> None:
        """Move the nodes' tags that the command has pulled, and record those that a fetch has set.

        That precedes the write, so that the project never records a move which has not happened.
        """
        assert self._choice is not None
        choice, own_node = self._choice, self._own_node
        mover = TagMover(self._images, fetching, self._snapshot, self._findings, own_node)
        table = ImageTable(self._snapshot, self._name, choice.pins)
        services = [
            spec
            for spec in choice.services.values()
            if spec.image_pin and follows_tag(spec)
            if get_tag(spec) in choice.pulled or (own_node and spec.name in fetched)
        ]

        async def move(pull: PendingPull) -> None:
            if (tag := full_name(pull.display_name)) in choice.pulled:
                moved, error = await mover.move(pull)
                if error is not None:  # the nodes of its tasks have the image
                    self._notices.warn(error.message)
            else:
                moved = await mover.find_moved(pull, [own_node])
            now_unix_s = self._calls.app.environment.clock.unix_s()
            seen = add_seen_tags(table.list_seen_tags(tag), moved, now_unix_s, own_node)
            table.record_seen_tags(tag, seen)
            choice.pins = table.pins

        await gather_or_cancel(map(move, plan_pulls(services, self._nodes, tasks)))

    async def _fetch_tasks(self, *, with_history: bool) -> Sequence[Task]:
        try:
            return (await self._calls.list_tasks(self._name, with_history=with_history)).tasks
        except NotFound:  # it was removed meanwhile, so the write will be planned again
            return ()

    def _check_promotion(self, source: str) -> None:
        """Refuse the images of a project that the caller may not read."""
        if not source:
            return
        user = self._snapshot.users.get(self._user)
        if user is not None and not may_see(user, source):
            raise PermissionDenied(f"{user.name} may not read project {source[:100]}")
        find_project(self._snapshot, source)

    def _list_preferred_nodes(self) -> list[str]:
        """Return the client's own node and those with the project's tasks."""
        snapshot, names = self._snapshot, [self._own_node]
        projects = (self._name, self._submission.images.images_from)
        for node_id, assignment in snapshot.assignments.items():
            if node_id in snapshot.nodes and any(
                t.slot.project in projects for t in assignment.tasks
            ):
                names.append(snapshot.nodes[node_id].name)
        return names
