"""Handles the RPCs of `dray import compose`."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

from dray.api.v1 import cluster_pb2, directories_pb2
from dray.cluster.changed_files import describe_discarded_files
from dray.convert import from_proto, refuse_unknown_fields, to_proto
from dray.convert.wire import HOST_FILE_BYTES_MAX
from dray.errors import DrayError, FailedPrecondition, InvalidRequest, NotFound
from dray.model import NodeRecord, ProjectSpec, string_map
from dray.scheduler.access.core.permissions import Right
from dray.scheduler.application.feature import Feature, Handlers, LeadingDaemon, Loops
from dray.scheduler.application.rpc import Routing, Rpc
from dray.scheduler.commands.commit import WriteIntent
from dray.scheduler.commands.core.rules.checks import check_project
from dray.scheduler.commands.writer import request_id_of
from dray.scheduler.features.directories.feature import DirectoryHandlers
from dray.scheduler.features.projects.pipeline.handlers import DeployHandlers
from dray.scheduler.features.takeovers.core.plan import TakeoverPlan, plan_takeover
from dray.scheduler.features.takeovers.core.progress import (
    find_closing_reason,
    list_takeover_symptoms,
)
from dray.scheduler.features.takeovers.core.writes import (
    begin_takeover,
    check_importable,
    end_takeover,
)
from dray.scheduler.features.takeovers.logins import (
    NodeLoginHandlers,
    find_project_login,
    plan_login,
)
from dray.scheduler.features.takeovers.loop import TakeoverLoop
from dray.scheduler.features.takeovers.node_calls import send_command
from dray.scheduler.state.core.lookup import find_node
from dray.scheduler.state.environment import HandlerResult
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import (
    ComposeAction,
    ComposeCommand,
    ComposeProject,
    ComposeReport,
    DirectoryClaim,
    GetTakeoverResponse,
    ListComposeProjectsResponse,
    PluginReport,
    ReadComposeFileResponse,
    StartTakeoverResponse,
    Takeover,
    TakeoverPhase,
)
from dray.views.text import join_truncated

NODES_MAX: Final = 200
LIST_TIMEOUT_S: Final = 5.0
READ_TIMEOUT_S: Final = 20.0
CHECK_TIMEOUT_S: Final = 15.0
INSPECT_TIMEOUT_S: Final = 60.0
START_TIMEOUT_S: Final = 150.0  # of the whole call
TIMEOUT_S_MAX: Final = 86_400.0
_CONCURRENT_NODES_MAX: Final = 32
_LISTED_PROJECTS_MAX: Final = 1_000
_SHOWN_MAX: Final = 10


class TakeoverHandlers(Handlers):
    """One scheduler's handlers. Containers outside the cluster belong to no tenant or deployer."""

    @Rpc("ListComposeProjects", Right.OPERATE, Routing.LEADER, forward_timeout_s=LIST_TIMEOUT_S + 2)
    async def list_compose_projects(
        self, request: cluster_pb2.ListComposeProjectsRequest
    ) -> HandlerResult:
        """Ask the nodes for their projects of `docker compose`."""
        state, semaphore = self._states.current(), asyncio.Semaphore(_CONCURRENT_NODES_MAX)
        nodes = sorted(state.snapshot.nodes.values(), key=lambda node: node.name)
        if request.node:
            nodes = [find_node(state.snapshot, request.node)]
        command = ComposeCommand(ComposeAction.LIST, request.name)
        unasked = [node.name for node in nodes[NODES_MAX:]]

        async def ask(node: NodeRecord) -> list[ComposeProject]:
            try:
                async with asyncio.timeout(LIST_TIMEOUT_S), semaphore:
                    reports = await send_command(
                        self._environment.relays, node.node_id, command, None
                    )
            except DrayError, TimeoutError:  # the response names these nodes
                unasked.append(node.name)
                return []
            return [replace(p, node=node.name) for report in reports for p in report.projects]

        listings = await asyncio.gather(*map(ask, nodes[:NODES_MAX]))
        projects = sorted((p for listed in listings for p in listed), key=lambda p: p.name)
        response = ListComposeProjectsResponse(projects=tuple(projects[:_LISTED_PROJECTS_MAX]))
        warning = f"{join_truncated(sorted(unasked), _SHOWN_MAX)} could not be asked"
        return HandlerResult(response, state, (warning,) if unasked else ())

    @Rpc("ReadComposeFile", Right.ADMINISTER, Routing.LEADER, forward_timeout_s=READ_TIMEOUT_S + 2)
    async def read_compose_file(self, request: cluster_pb2.ReadComposeFileRequest) -> HandlerResult:
        """Read a path of a node. Compose files may name any, and an admin could mount it anyway."""
        if not request.path.startswith("/") or "\0" in request.path:
            raise InvalidRequest("the path must be absolute", context={"field": "path"})
        if not 0 <= request.bytes_max <= HOST_FILE_BYTES_MAX:
            raise InvalidRequest(f"at most {HOST_FILE_BYTES_MAX:,} bytes of a file can be read")
        state = self._states.current()
        node = find_node(state.snapshot, request.node)
        command = ComposeCommand(
            ComposeAction.READ,
            path=request.path,
            bytes_max=request.bytes_max,
            is_mounted=request.is_mounted,
        )
        reports = await send_command(
            self._environment.relays, node.node_id, command, READ_TIMEOUT_S
        )
        file = next((report.file for report in reports), None)
        return HandlerResult(ReadComposeFileResponse(file=file), state)

    @Rpc("StartTakeover", Right.ADMINISTER, Routing.LEADER, forward_timeout_s=START_TIMEOUT_S)
    async def start_takeover(self, request: cluster_pb2.StartTakeoverRequest) -> HandlerResult:
        """Store a project together with its takeover, once all that can fail early has passed."""
        if not 0 < request.timeout_s <= TIMEOUT_S_MAX:
            raise InvalidRequest("the timeout must be above 0, and at most a day")
        refuse_unknown_fields(request.project, name="project")
        spec = from_proto(request.project, ProjectSpec, name="project")
        intent = WriteIntent.from_request(request_id_of(request.write), request)
        intent = replace(intent, method="ApplyProject")  # the type of its stored response
        if not request.write.dry_run and (earlier := await self._writer.find_result(intent)):
            return replace(earlier, reply=StartTakeoverResponse())
        snapshot = self._environment.mirror.snapshot
        node = find_node(snapshot, request.node)
        check_importable(snapshot, spec.name, node)
        claims = tuple(
            replace(from_proto(claim, DirectoryClaim), nodes=(node.name,), is_required=True)
            for claim in request.directories
        )
        plan, summary = await self._plan(request, spec, node, claims)
        plugin, login = summary.plugin, plan_login(snapshot, request, node, summary.socket_users)
        await self._claim_directories(request, spec.name, claims, is_dry_run=True)
        takeover = Takeover(
            spec.name,
            node.node_id,
            node.name,
            TakeoverPhase.STOPPING,
            tuple(plan.containers),
            timeout_s=request.timeout_s,
            completed_jobs=tuple(plan.completed_jobs),
            directories=claims,
            hostnames=string_map(plan.hostnames),
            has_compose_names=True,
            has_login=login is not None,
            has_plugin=bool(plugin and not plugin.obstacle and not request.omits_plugin),
            directory=next((project.directory for project in summary.projects), ""),
        )
        result = await self._apply(request, plan, takeover, intent, is_dry_run=True)
        await self._check_placement(result.state.snapshot, takeover)
        if request.write.dry_run:
            # The planner's notes, such as "shop/web: waits for …", only repeat that tasks are held.
            held = tuple(f"{spec.name}/{s.name}{end}" for s in spec.services for end in ":.")
            warnings = [text for text in result.warnings if not text.startswith(held)]
            if kept := [f"{slot} ({name})" for slot, name in takeover.hostnames]:
                slots = join_truncated(kept, _SHOWN_MAX)
                warnings.append(f"note: these replicas keep their host names: {slots}")
            warnings += describe_discarded_files(plan.changed_files.items())
            warnings += _describe_plugin(takeover, None if request.omits_plugin else plugin)
            if reason := find_closing_reason(result.state.snapshot, takeover):
                warnings.append(f"`--undo` will not be possible: {reason}")
            result = replace(result, warnings=tuple(warnings))
        else:
            await self._claim_directories(request, spec.name, claims, is_dry_run=False)
            tagging = ComposeCommand(ComposeAction.TAG, spec.name, (), string_map(plan.image_tags))
            await send_command(self._environment.relays, node.node_id, tagging, INSPECT_TIMEOUT_S)
            result = await self._apply(request, plan, takeover, intent, is_dry_run=False)
        response = StartTakeoverResponse(
            services=tuple(plan.services), differences=tuple(plan.differences), login=login
        )
        return replace(result, reply=response)

    async def _plan(
        self,
        request: cluster_pb2.StartTakeoverRequest,
        spec: ProjectSpec,
        node: NodeRecord,
        claims: Sequence[DirectoryClaim],
    ) -> tuple[TakeoverPlan, ComposeReport]:
        """Return the plan for the containers as they are now, and the node's last report."""
        await asyncio.to_thread(check_project, spec)
        command = ComposeCommand(ComposeAction.INSPECT, spec.name)
        reports = await send_command(
            self._environment.relays, node.node_id, command, INSPECT_TIMEOUT_S
        )
        containers = [container for report in reports for container in report.containers]
        if not containers:
            raise NotFound(f"{node.name} has no containers of a Compose project {spec.name}")
        now_unix_s = self._environment.clock.unix_s()
        state = self._states.current()
        leader = state.leader_state
        observed = leader.observed.nodes.get(node.node_id) if leader else None
        plan = await asyncio.to_thread(
            plan_takeover,
            spec,
            containers,
            request.built_services,
            claims,
            now_unix_s,
            default_address=observed.default_port_address if observed else "",
            has_ipv6=bool(state.snapshot.cluster.range6_cidr),
        )
        if plan.obstacles:
            raise FailedPrecondition(
                _list_reasons(f"{spec.name} cannot be imported as it runs", plan.obstacles),
                hint="nothing was stopped. If the files have changed, use those that Compose used",
            )
        if plan.differences and not (request.accepts_differences or request.write.dry_run):
            raise FailedPrecondition(
                _list_reasons(f"{spec.name} would not run as it does now", plan.differences),
                hint="run `docker compose up -d` first, or accept that with --force",
            )
        return plan, reports[-1]

    async def _claim_directories(
        self, request: Any, project: str, claims: Sequence[DirectoryClaim], *, is_dry_run: bool
    ) -> None:
        """Make some paths the data of their volumes; raise if one of these has other data."""
        if claims:
            call = cluster_pb2.LocateDirectoriesRequest(
                header=request.header,
                project=project,
                claims=[to_proto(claim, directories_pb2.DirectoryClaim) for claim in claims],
                dry_run=is_dry_run,
            )
            await self._app.get(DirectoryHandlers).locate_directories(call)

    async def _apply(
        self,
        request: cluster_pb2.StartTakeoverRequest,
        plan: TakeoverPlan,
        takeover: Takeover,
        intent: WriteIntent,
        *,
        is_dry_run: bool,
    ) -> HandlerResult:
        apply = cluster_pb2.ApplyProjectRequest(
            header=request.header,
            write=request.write,
            registry_credentials=request.registry_credentials,
            source=request.source if request.HasField("source") else None,
            resolves_directories=True,
        )
        apply.source.has_compose_names = True
        apply.project.name, apply.write.dry_run = takeover.project, is_dry_run
        return await self._app.get(DeployHandlers).apply_spec(
            apply, plan.project, intent, partial(begin_takeover, takeover)
        )

    async def _check_placement(self, after: Snapshot, takeover: Takeover) -> None:
        """Refuse a project whose tasks the node would not take, while nothing is stopped yet."""
        project = takeover.project
        services = dict(after.services)
        for key, record in after.services.items():
            if key.project == project:  # all at once, and without the jobs that have completed
                spec = replace(record.spec, depends_on=())
                is_done = key.service in takeover.completed_jobs
                services[key] = replace(record, spec=spec.scaled(0) if is_done else spec)
        starting = replace(takeover, phase=TakeoverPhase.STARTING)
        after = replace(after, services=services, takeovers={project: starting})
        leader = self._states.current().leader_state
        preview = await self._app.previews.preview_plan(leader, after, project=project)
        for pending in preview.unplaced:
            if (slot := pending.slots[0]).project == project:
                raise FailedPrecondition(
                    f"{slot.service} could not start on {takeover.node}: {pending.summary}",
                    hint=pending.smallest_change,
                )

    @Rpc("GetTakeover", Right.OPERATE, Routing.PREFER_LEADER)
    async def get_takeover(self, request: cluster_pb2.GetTakeoverRequest) -> HandlerResult:
        """Return a project's latest takeover."""
        state = self._states.current()
        takeover = state.snapshot.takeovers.get(request.project)
        login = find_project_login(state.snapshot, takeover)
        return HandlerResult(GetTakeoverResponse(takeover=takeover, login=login), state)

    @Rpc("EndTakeover", Right.ADMINISTER, Routing.LEADER, forward_timeout_s=READ_TIMEOUT_S)
    async def end_takeover(self, request: cluster_pb2.EndTakeoverRequest) -> HandlerResult:
        """Return a project to Compose, or remove Compose's containers."""
        takeover = self._environment.mirror.snapshot.takeovers.get(request.project)
        if request.is_undo and takeover is not None and takeover.phase is TakeoverPhase.DONE:
            try:  # a restore may have replaced a directory by a volume
                await self._claim_directories(
                    request, takeover.project, takeover.directories, is_dry_run=True
                )
            except FailedPrecondition as error:
                raise FailedPrecondition(
                    f"Compose's containers would start on old data: {error.message}",
                    hint="`dray volume cp` copies the current data out",
                ) from None
            await self._check_restorable(takeover)
        return await self._writer.commit_or_dry_run(
            request,
            lambda snapshot, call: end_takeover(
                snapshot, request.project, call, is_undo=request.is_undo
            ),
            is_large=True,
        )

    async def _check_restorable(self, takeover: Takeover) -> None:
        """Refuse an undo that would stop the project, and then could not start Compose's."""
        if find_closing_reason(self._environment.mirror.snapshot, takeover):
            return  # the write gives that reason
        command = ComposeCommand(ComposeAction.CHECK, takeover.project, takeover.containers)
        try:
            await send_command(self._environment.relays, takeover.node_id, command, CHECK_TIMEOUT_S)
        except FailedPrecondition as error:
            raise FailedPrecondition(
                f"the import of {takeover.project} cannot be undone on {takeover.node}: "
                f"{error.message}",
                hint='nothing was stopped. The guide "Return to Docker Compose" needs no old '
                "containers",
            ) from None
        except DrayError:
            if takeover.is_saved:  # otherwise the node may be of a release that keeps them
                raise


def _describe_plugin(takeover: Takeover, plugin: PluginReport | None) -> list[str]:
    """Return what the plan says about scripts; `plugin` is None if none is installed."""
    project, node = takeover.project, takeover.node
    if plugin is None or plugin.obstacle:
        text = f"`docker compose` on {node} will not reach dray, so scripts need `dray compose`"
        return [f"{text}: {plugin.obstacle}" if plugin else f"note: {text}"]
    note = (
        f"note: the plugin {plugin.path} on {node} will run `dray compose` for {project}, and "
        "Compose for other projects. So will every `docker-compose` there; --no-plugin omits both"
    )
    if not plugin.uncovered_programs:
        return [note]
    programs = ", ".join(plugin.uncovered_programs)
    return [note, f"the plugin cannot cover {programs}: use `dray compose` in scripts that run it"]


def _list_reasons(title: str, reasons: Sequence[str]) -> str:
    return f"{title}: {'; '.join(reasons[:_SHOWN_MAX])}" + "; …" * (len(reasons) > _SHOWN_MAX)


def _list_leader_loops(daemon: LeadingDaemon) -> Loops:
    return {"imports": TakeoverLoop(daemon.app, daemon.term.fence).run}


TAKEOVERS: Final = Feature(
    handlers=(TakeoverHandlers, NodeLoginHandlers),
    leader_loops=_list_leader_loops,
    checks=lambda state, _: {"imports": partial(list_takeover_symptoms, state.snapshot)},
)
