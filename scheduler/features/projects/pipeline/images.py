"""Chooses the images of a release, and has the nodes fetch them before anything stops."""

from __future__ import annotations

import io
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import cast, override

from dray.access.identity import parse_user_name
from dray.api.v1 import cluster_pb2
from dray.client import Client
from dray.cluster.tag_pins import ProjectTags
from dray.deploy.images.image_pins import pin_images
from dray.deploy.images.node_tags import follow_docker_pulls
from dray.deploy.images.prepull import prepull_images
from dray.deploy.images.present_images import check_images_are_present
from dray.deploy.images.previous_images import keep_images
from dray.deploy.images.rebuilt_tags import Rebuild, find_rebuilds
from dray.deploy.images.transfers import TransferDisplay
from dray.deploy.local_files import build_cluster_facts
from dray.model import ProjectSpec
from dray.names import id_bytes
from dray.scheduler.access.core.policy.enforcement import find_tenant
from dray.scheduler.features.projects.pipeline.calls import SchedulerCalls
from dray.scheduler.features.projects.pipeline.core.notice_log import NoticeLog
from dray.scheduler.features.projects.pipeline.core.recreation import force_replacement
from dray.scheduler.features.projects.pipeline.core.scope import Scope
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import ImageProgress, SetTagPinsResponse, Submission


class ImageStep:
    """The images of one plan: call `choose`, and unless it is a dry run `fetch` and `finish`."""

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
        self._wanted, self._is_run = submission.images, bool(submission.run)
        self._request, self._name = request, request.project.name
        self._logins = {login.registry: login.auth for login in request.registry_credentials}
        self._stored = {name: old.spec for name, old in services_of(snapshot, self._name).items()}
        self._rebuilds: list[Rebuild] = []
        self._moved_tags: Mapping[str, str] = {}

    async def choose(self, project: ProjectSpec, scope: Scope) -> ProjectSpec:
        """Return the project with the images that its tags mean."""
        calls, pull, stored = self._calls, self._wanted.pull, self._stored
        deployed = ProjectSpec(self._name, tuple(stored.values()))
        services = tuple(spec for spec in project.services if spec.name not in scope.kept)
        self._rebuilds = await find_rebuilds(calls, services, deployed, self._find_own_node)
        rebuilt = {item.service for item in self._rebuilds}
        pins = self._snapshot.tag_pins.get(self._name, ())
        chosen = await pin_images(
            calls,
            replace(project, services=services),
            self._logins,
            lambda notice: self._notices.add([notice]),
            pull="missing" if pull == "never" else pull,
            clock=calls.app.environment.clock,
            recreated=scope.recreated | rebuilt,
            stored=stored,
            tag_pins=pins,
        )
        tags = ProjectTags(pins, stored)
        if pull != "always":
            chosen, notices = await follow_docker_pulls(
                calls, self._find_own_node, chosen, tags, self._logins, is_new=self._notices.is_new
            )
            self._notices.add(notices)
        if pull == "never":
            built = set(self._wanted.built_services)
            unbuilt = (spec for spec in chosen.services if spec.name not in built)
            await check_images_are_present(calls, self._name, unbuilt, stored)
        self._moved_tags = tags.find_moved_tags(chosen.services) if pins else {}
        if not (scope.recreates_all or self._is_run):
            chosen = force_replacement(chosen, deployed, rebuilt)
        by_name = {spec.name: spec for spec in chosen.services}
        return replace(project, services=tuple(by_name.get(s.name, s) for s in project.services))

    async def fetch(self, project: ProjectSpec, show: Callable[[ImageProgress], None]) -> None:
        """Pull the new images, and keep those that a rebuild replaces."""
        display, warn = _ReportedTransfers(show, self._notices), self._notices.warn
        timeout_s = self._wanted.pull_timeout_s
        await prepull_images(
            self._calls,
            None,
            project,
            self._logins,
            timeout_s,
            stored=self._stored,
            display=display,
        )
        if self._rebuilds and not self._is_run:
            kept = await keep_images(
                cast("Client", self._calls),
                self._name,
                self._rebuilds,
                lambda text: warn(text.removeprefix("warning: ")),
                names_new=True,
            )
            for image in kept:
                self._request.write.running_images.add(**image._asdict())

    async def finish(self) -> None:
        """Store the new meanings that no revision records, as for a run or an unchanged service."""
        if self._moved_tags:
            request = cluster_pb2.SetTagPinsRequest(project=self._name)
            request.write.request_id = id_bytes(self._calls.app.environment.ids.new())
            for tag, digest in sorted(self._moved_tags.items()):
                request.digests.add(key=tag, value=digest)
            await self._calls.call(request, SetTagPinsResponse)

    async def _find_own_node(self) -> str:
        """Return the node on which the client runs; a tenant's computer counts as none."""
        host, user = self._wanted.host, parse_user_name(self._request.header.caller)
        if host is None or find_tenant(self._snapshot, user) is not None:
            return ""
        nodes = (await self._calls.list_nodes(is_advice=True)).nodes
        facts = build_cluster_facts(
            nodes, None, host.boot_id, host.addresses, is_direct=host.is_direct
        )
        return next(iter(facts.local_node_identifiers), "")


class _ReportedTransfers(TransferDisplay):
    """Passes the progress of pulls on as events."""

    def __init__(self, show: Callable[[ImageProgress], None], notices: NoticeLog) -> None:
        super().__init__(io.StringIO())
        self._show, self._notices = show, notices

    @override
    def print_line(self, text: str, *, is_progress: bool = False) -> None:
        self._show(ImageProgress(summary=text))

    @override
    def warn(self, text: str) -> None:
        self._notices.warn(text)

    @override
    def record_progress(
        self, verb: str, image: str, node: str, done_bytes: int, total_bytes: int = 0
    ) -> None:
        self._show(ImageProgress(image, node, done_bytes, total_bytes))

    @override
    def mark_finished(self, image: str, node: str) -> None:
        self._show(ImageProgress(image, node, is_finished=True))
