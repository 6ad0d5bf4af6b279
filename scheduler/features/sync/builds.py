"""Supplies the images of a commit, as the client of `dray up --build` does, by builds on nodes."""

from __future__ import annotations

import asyncio
import contextlib
import hmac
from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from dray.api.v1 import types_pb2
from dray.cluster.builds import BuildOrder, BuiltImage
from dray.cluster.commit_builds import CommitBuild
from dray.cluster.notices import NoticeKind
from dray.cluster.platforms import (
    choose_platforms,
    find_targets,
    get_node_platform,
    list_node_platforms,
)
from dray.errors import (
    DrayError,
    FailedPrecondition,
    NotFound,
    PermissionDenied,
    ResourceExhausted,
    Unavailable,
    Unimplemented,
)
from dray.images import full_name, project_image_name
from dray.model import (
    ContainerSpec,
    ImageOptions,
    NodeCondition,
    NodeRecord,
    ProjectSpec,
    ServiceRecord,
    ServiceRevision,
    ServiceSpec,
    TaskTemplate,
)
from dray.names import RequestId
from dray.scheduler.access.core.policy.enforcement import find_tenant
from dray.scheduler.access.core.policy.limits import decide_confinement
from dray.scheduler.commands.contents import ProjectContentStore
from dray.scheduler.features.images.feature import ImageHandlers
from dray.scheduler.features.images.lookups import start_findings
from dray.scheduler.features.projects.compose.bundle import ROOT, LoadedBundle, strip_root
from dray.scheduler.features.projects.compose.conversion import keep_built_images
from dray.scheduler.features.projects.pipeline.calls import SchedulerCalls
from dray.scheduler.features.projects.pipeline.images import open_node_images
from dray.scheduler.features.sync.archive import check_entries, stream_archive
from dray.scheduler.features.sync.core import builds as rules
from dray.scheduler.features.sync.core.build_log import BuildLog
from dray.scheduler.features.sync.core.release import is_forced
from dray.scheduler.features.sync.core.status import limit_text
from dray.scheduler.features.sync.git import GitLimits
from dray.scheduler.features.sync.handlers import SyncHandlers, format_caller
from dray.scheduler.features.sync.storage import read_credentials, update_sync
from dray.scheduler.nodes.builds import build_on_node
from dray.scheduler.nodes.images import ImagePuller
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.store.core.build_records import SyncImage
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import build_log_key
from dray.scheduler.store.core.records import SyncRecord
from dray.scheduler.store.interface import Compare, Put
from dray.utils.concurrency import gather_or_cancel
from dray.utils.polling import poll
from dray.views import BuildState, FileNotice, LocalBuild, Node, SyncBuild, Task

NODES_TRIED_MAX: Final = 5
_NODES_TIMEOUT_S: Final = 5.0  # for live nodes to reconnect to a new leader
_NODES_POLL_INTERVAL_S: Final = 0.25
_SERVICES_SHOWN_MAX: Final = 20


class BuildFailed(FailedPrecondition):
    """A commit's build has failed, and is stored as such."""


class CommitImages:
    """The images of one commit of a sync."""

    def __init__(
        self, api: SyncHandlers, sync: SyncRecord, commit: str, fence: Compare, limits: GitLimits
    ) -> None:
        self._api, self._sync, self._fence, self._limits = api, sync, fence, limits
        self._environment = environment = api.environment
        snapshot = environment.mirror.snapshot
        self._may_build = rules.may_build(find_tenant(snapshot, sync.user))
        self._tenant = find_tenant(snapshot, sync.user, sync.project)  # a preview always has one
        self._logins = read_credentials(environment.sealer, sync).registry_logins
        self._calls = SchedulerCalls(api.app, types_pb2.RequestHeader(caller=format_caller(sync)))
        logins = {registry: login.encode() for registry, login in self._logins}
        self._node_images = replace(open_node_images(self._calls, sync.project, ()), logins=logins)
        self._nodes: Sequence[Node] = ()
        self._tasks: Sequence[Task] = ()
        self._runners: dict[str, list[ServiceSpec]] = {}  # by the service that has the build
        self._platforms: dict[str, frozenset[str]] = {}  # likewise; empty: any
        self._built: dict[str, SyncImage] = {}  # by name
        self._log = BuildLog(environment.clock.unix_s())
        self._status = SyncBuild(
            commit, BuildState.RUNNING, started_unix_s=self._log.started_unix_s
        )

    async def list_lost(self, references: Collection[str]) -> list[str]:
        """Return those of some built images that have to be built again.

        A new build may replace containers, so a deployed image is lost only if every node that may
        be up has responded. Nodes load it from a backup; a forced run passes over a damaged one.
        """
        if not references:
            return []
        await self._read_nodes()
        findings = start_findings(self._nodes, [self._sync.build.node] if self._sync.build else [])
        records = services_of(self._environment.mirror.snapshot, self._sync.project)
        deployed = {record.spec.pinned_image.reference: name for name, record in records.items()}
        up_count = sum(node.condition is not NodeCondition.DOWN for node in self._nodes)

        def is_lost(reference: str) -> bool:
            names = [self._name_on_nodes(reference)]
            if findings.find_holders(names)[0]:
                return False
            if reference not in deployed:
                return True
            if not 0 < len(findings.find_images(names, findings.platforms)) == up_count:
                return False
            return is_forced(self._sync) or not findings.may_be_saved(
                deployed[reference], reference
            )

        def rule() -> list[str]:
            return list(filter(is_lost, references))

        return await self._node_images.decide(rule, findings, is_large=False)

    async def supply(self, loaded: LoadedBundle, git_directory: Path) -> LoadedBundle:
        """Build the images that have changed or are lost; return the bundle with all built ones.

        Raises:
            BuildFailed: A build has failed.
            DrayError: No build is possible now.
        """
        deployed = services_of(self._environment.mirror.snapshot, self._sync.project)
        stored = ProjectSpec(self._sync.project, tuple(old.spec for old in deployed.values()))
        builds = await self._read_needs(loaded, stored)
        pulled = await self._list_pulled(builds)
        own = [build for build in builds if build not in pulled]
        images = await self._find_reusable(own)
        if wanted := [build for build in own if build.step.image not in images]:
            await self._run(wanted, loaded.builds, git_directory)
            images |= self._built
        names = {s.name: b.step.image for b in pulled for s in self._runners[b.step.service]}
        local = tuple(_describe_image(build, images[build.step.image]) for build in own)
        request, files = replace(loaded.submission.images, builds=local), loaded.submission.files
        files = replace(files, notices=(*map(_describe_pull, pulled), *files.notices))
        return replace(
            loaded,
            project=keep_built_images(loaded.project, names, stored, ""),
            submission=replace(loaded.submission, images=request, files=files),
        )

    async def _read_nodes(self) -> None:
        async for _ in poll(self._environment.clock, _NODES_POLL_INTERVAL_S, _NODES_TIMEOUT_S):
            self._nodes = (await self._calls.list_nodes()).nodes
            if all(node.condition is not NodeCondition.UNKNOWN for node in self._nodes):
                return

    async def _read_needs(self, loaded: LoadedBundle, stored: ProjectSpec) -> list[CommitBuild]:
        """Return the builds whose images are run, and note their services and platforms."""
        await self._read_nodes()
        with contextlib.suppress(NotFound):
            self._tasks = (await self._calls.list_tasks(self._sync.project)).tasks
        targets = find_targets(loaded.project, stored, self._nodes, self._tasks)
        by_image: dict[str, list[ServiceSpec]] = {}
        for spec in loaded.project.services:
            by_image.setdefault(full_name(spec.task.container.image.reference), []).append(spec)
        builds = []
        for build in loaded.builds:
            if runners := by_image.pop(full_name(build.step.image), None):
                best = choose_platforms([targets[spec.name] for spec in runners])
                asked = list_node_platforms(build.platforms)
                self._platforms[build.step.service] = (best & asked) or asked or best
                self._runners[build.step.service] = runners
                builds.append(build)
        return builds

    async def _list_pulled(self, builds: Sequence[CommitBuild]) -> list[CommitBuild]:
        snapshot, findings = self._environment.mirror.snapshot, start_findings(self._nodes, ())
        if not self._may_build:
            return [build for build in builds if build.may_pull]

        def is_pulled(build: CommitBuild) -> bool:
            pull = rules.decide_pull(snapshot, self._sync, build, self._runners[build.step.service])
            if pull is None and not findings.platforms:
                raise Unavailable(f"no node is ready to look for {build.step.image}")
            return bool(findings.resolve(build.step.image)) if pull is None else pull

        def rule() -> list[CommitBuild]:
            return list(filter(is_pulled, builds))

        pulled = await self._node_images.decide(rule, findings, is_large=False)
        for name in findings.in_registries.keys() - {build.step.image for build in pulled}:
            self._note(
                f"cannot pull {name}, so it is built: {findings.describe_registry_error(name)}"
            )
        return pulled

    async def _find_reusable(self, builds: Sequence[CommitBuild]) -> dict[str, SyncImage]:
        """Return the images that were built from the same inputs and still exist, by name."""
        state, images = self._api.app.states.current(), {}
        for build in builds:
            platforms, key = (
                self._platforms[build.step.service],
                (build.step.image, self._salt(build)),
            )
            for image in () if build.is_refreshed and is_forced(self._sync) else self._sync.images:
                fits = not platforms or platforms & list_node_platforms([image.platform])
                if fits and (image.image, image.inputs) == key:
                    images[image.image] = image
        trusted = rules.list_deployed_references(state.snapshot, self._sync.project)
        trusted -= rules.list_awaited_images(state, self._sync)
        references = {image.reference for image in images.values()}
        doubted = references if is_forced(self._sync) else references - trusted
        for reference in doubted:
            self._protect(reference)
        lost = await self.list_lost(doubted)
        return {name: image for name, image in images.items() if image.reference not in lost}

    async def _run(
        self, wanted: Sequence[CommitBuild], builds: Sequence[CommitBuild], git_directory: Path
    ) -> None:
        """Build images, on one node for each platform, and store the outcome with the log."""
        services = tuple(build.step.service for build in wanted[:_SERVICES_SHOWN_MAX])
        if not self._may_build:
            user = self._sync.user
            raise PermissionDenied(
                f"{services[0]} has to be built, which the tenant {user} may not do",
                hint=f"an admin can allow it: `dray user set {user} --allow build`",
            )
        groups: dict[frozenset[str], list[CommitBuild]] = {}
        for build in wanted:
            groups.setdefault(self._platforms[build.step.service], []).append(build)
        self._status = replace(self._status, services=services)
        self._api.build_logs[self._sync.project] = self._log
        try:
            for group in groups.values():
                await self._build_group(group, builds, git_directory)
            copied = await gather_or_cancel(map(self._copy_image, wanted))
            references = [image.reference for image in self._built.values()]
            if not all(copied) and await self.list_lost(references):
                raise Unavailable(f"{self._status.node} was lost with the built images")
        except Unavailable as error:
            if self._status.node:  # otherwise nothing has begun, and the last log stays
                await self._finish(BuildState.CANCELLED, str(error))
            raise
        except DrayError as error:
            await self._finish(BuildState.FAILED, strip_root(str(error)))
            raise BuildFailed(self._status.problem) from error
        else:
            await self._finish(BuildState.SUCCEEDED, f"built {', '.join(services)}")
        finally:
            self._api.build_logs.pop(self._sync.project, None)

    async def _build_group(
        self, wanted: Sequence[CommitBuild], builds: Sequence[CommitBuild], git_directory: Path
    ) -> None:
        """Build images on the first node that can; a lost or unable one is passed over."""
        by_service = {build.step.service: build for build in wanted}
        bases = {base for build in wanted for base in build.bases}
        needed = [b for b in builds if b.step.service in by_service or b.step.service in bases]
        if problem := next((build.problem for build in needed if build.problem), ""):
            raise FailedPrecondition(problem)
        entries = await asyncio.to_thread(rules.merge_entries, needed)
        check_entries(entries, self._limits)
        steps, is_tenant = tuple(build.step for build in needed), self._tenant is not None
        order = BuildOrder(
            self._sync.project, steps, tuple(by_service), ROOT, self._logins, is_tenant
        )

        def keep(image: BuiltImage) -> None:
            # An unchanged base may come out differently here, and must not replace its containers.
            if build := by_service.get(image.service):
                self._protect(image.reference)
                self._built[build.step.image] = SyncImage(
                    build.step.image,
                    self._salt(build),
                    image.reference,
                    image.content,
                    image.platform,
                )

        failure: DrayError = Unavailable(
            "no node that can build is ready", hint="see `dray node ls`"
        )
        for node in self._rank_nodes(wanted)[:NODES_TRIED_MAX]:
            name, clock = node.record.name, self._environment.clock
            self._status = replace(self._status, node=name)
            self._note(f"building {', '.join(by_service)} of {self._status.commit[:8]} on {name}")
            await self._store()
            archive = stream_archive(git_directory, entries, clock.unix_s(), self._limits)
            try:
                async with contextlib.aclosing(archive):
                    relays, node_id = self._environment.relays, node.record.node_id
                    await build_on_node(relays, node_id, order, archive, self._log.append, keep)
                return
            except (Unavailable, Unimplemented, ResourceExhausted) as error:
                self._note(f"{name} cannot build: {error}")
                if isinstance(error, ResourceExhausted):  # repeating it would only load the nodes
                    failure = error
                elif isinstance(failure, Unavailable):
                    failure = Unavailable(f"{name} cannot build: {error.message}", hint=error.hint)
        raise failure

    def _rank_nodes(self, builds: Sequence[CommitBuild]) -> list[Node]:
        runners = [spec for build in builds for spec in self._runners[build.step.service]]
        # The pipeline checks a tenant's tolerations only after the build.
        tolerations = tuple(
            t for spec in runners for t in spec.dray.tolerations if not self._tenant
        )
        snapshot, platforms = (
            self._environment.mirror.snapshot,
            self._platforms[builds[0].step.service],
        )
        return rules.rank_builders(snapshot, self._sync, self._nodes, platforms, tolerations)

    async def _copy_image(self, build: CommitBuild) -> bool:
        """Copy an image to its tasks' nodes, or else to a second one; return whether all got it."""
        image, runners = self._built[build.step.image], self._runners[build.step.service]
        names, fitting = {spec.name for spec in runners}, list_node_platforms([image.platform])
        used = {task.node_name for task in self._tasks if task.slot.service in names}
        others = [
            node.record
            for node in (await self._calls.list_nodes()).nodes
            if node.condition is NodeCondition.READY and get_node_platform(node) in fitting
            if node.record.name != self._status.node
        ]
        task = TaskTemplate(ContainerSpec(ImageOptions(image.reference)))
        spec = ServiceSpec(build.step.service, task)
        confinement = decide_confinement(spec, None, self._tenant, ())
        record = ServiceRecord(
            self._sync.project,
            spec,
            ServiceRevision(1),
            0.0,
            RequestId(""),
            confinement=confinement,
        )
        puller = ImagePuller(
            self._environment, ProjectContentStore(self._environment).read_credentials
        )

        async def copy(node: NodeRecord) -> bool:
            try:
                await puller.fetch(node.node_id, record)
            except DrayError as error:  # a node that needs it tries again
                self._note(f"cannot copy {image.reference} to {node.name}: {error.message}")
                return False
            return True

        targets = [node for node in others if node.name in used] or others[:1]
        return all(await gather_or_cancel(map(copy, targets)))

    async def _finish(self, state: BuildState, note: str) -> None:
        self._note(note)
        problem = ""
        if state is BuildState.FAILED:
            problem = limit_text(f"{note} (see `dray sync logs {self._sync.project}`)")
        now_unix_s = self._environment.clock.unix_s()
        self._status = replace(
            self._status, state=state, finished_unix_s=now_unix_s, problem=problem
        )
        record = await asyncio.to_thread(self._log.to_record)
        await self._store(Put(build_log_key(self._sync.project), encode(record)))

    async def _store(self, *puts: Put) -> None:
        deployed = rules.list_deployed_references(
            self._environment.mirror.snapshot, self._sync.project
        )
        change = partial(
            rules.record_build, build=self._status, images=self._built, deployed=deployed
        )
        try:
            await update_sync(self._environment, self._sync, change, self._fence, puts=puts)
        except DrayError as error:  # which is no failure of the build
            raise Unavailable(f"cannot store the build: {error.message}") from error

    def _note(self, text: str) -> None:
        self._log.append(f"dray: {limit_text(text)}")

    def _salt(self, build: CommitBuild) -> bytes:
        return hmac.digest(self._sync.salt, build.digest, "sha256")

    def _name_on_nodes(self, reference: str) -> str:
        return project_image_name(self._sync.project, reference) if self._tenant else reference

    def _protect(self, reference: str) -> None:
        """Keep the clean-up from removing an image before its release is stored."""
        if (cleanup := self._api.app.get(ImageHandlers).cleanup) is not None:
            cleanup.protect_upload(self._name_on_nodes(reference))


def _describe_pull(build: CommitBuild) -> FileNotice:
    """Tell a user who expects a build why commits to its context deploy nothing."""
    service = build.step.service
    text = f"the image of {service} is pulled; `pull_policy: build` builds it instead"
    return FileNotice(NoticeKind.FILE.name, service, text)


def _describe_image(build: CommitBuild, image: SyncImage) -> LocalBuild:
    return LocalBuild(
        build.step.image,
        build.step.service,
        is_built=True,
        is_sent=True,
        reference=image.reference,
        content=image.content,
        platforms=(image.platform,),
    )
