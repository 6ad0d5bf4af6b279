"""A small cluster as schedulers tell it, and a client that answers from it and notes changes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from dray.cli.views.diagnosis import complete_problem
from dray.model import (
    AttemptReport,
    AttemptState,
    Availability,
    ConfigSpec,
    Event,
    EventKind,
    EventLevel,
    FileMount,
    Health,
    IngressRoute,
    NodeCapacity,
    NodeCondition,
    NodeInfo,
    NodeUsage,
    Platform,
    ProjectSpec,
    SecretSpec,
    ServiceKey,
    ServiceMode,
    ServiceModeKind,
    ServiceRevision,
    SlotKey,
    TaskUsage,
)
from dray.views import (
    Backup,
    BackupTarget,
    BackupTargetSpec,
    ChangedFiles,
    ChangeKind,
    CheckDrainResponse,
    CheckPermissionsResponse,
    ControlServicesResponse,
    Diagnosis,
    DiffRevisionsResponse,
    ExplainServiceResponse,
    GetBuildLogResponse,
    GetIngressResponse,
    GetMetricsResponse,
    GetNodeResponse,
    GetProjectResponse,
    GetServiceResponse,
    Job,
    ListAlertTargetsResponse,
    ListBackupsResponse,
    ListBackupTargetsResponse,
    ListEventsResponse,
    ListJobsResponse,
    ListNodesResponse,
    ListProblemsResponse,
    ListProtectedVolumesResponse,
    ListReplicatedVolumesResponse,
    ListRevisionsResponse,
    ListRisksResponse,
    ListServicesResponse,
    ListSyncsResponse,
    ListTasksResponse,
    LogLine,
    LogQuery,
    Node,
    ObjectChange,
    PlannedAction,
    PlannedActionKind,
    PreviewDrainFilesResponse,
    Problem,
    Project,
    ProjectPermissions,
    PromoteServiceResponse,
    ProtectedVolume,
    RemoveProjectResponse,
    ReplicaFiles,
    ResponseHeader,
    RevertServiceResponse,
    Risk,
    RouteStatus,
    Run,
    ScaleServicesResponse,
    Service,
    ServiceAction,
    ServiceChange,
    Silence,
    SlotState,
    SlotStateCount,
    SpecChange,
    StorageAnswer,
    StorageRemoval,
    StorageRemoved,
    StoredImage,
    StoredVolume,
    StreamLogsResponse,
    Task,
    UpdateNodeResponse,
    Verdict,
    WatchKind,
    WatchResponse,
)
from tests.support.builders import CLUSTER_ID, GIB, a_node, a_port, a_record, a_service, task_id
from tests.support.tui.fake_history import build_history
from tests.support.tui.paged_logs import answer_query

__all__ = ["HEADER", "NOW_S", "FakeClient", "a_screen_node", "a_screen_task", "shop"]

MIB = 1024**2
NOW_S = 1_700_000_000.0
HEADER = ResponseHeader(CLUSTER_ID, 1, is_observed=True)
UNHEALTHY = "the check failed 3 times: connection to 10.192.4.7:5432 refused"


def a_screen_node(number: int, *, cpu_millis: int = 700, condition: str = "READY") -> Node:
    """Return a node of four CPUs that has its part of the work."""
    record = replace(a_node(number), is_manager=number <= 3)
    info = NodeInfo(
        *(record.node_id, record.name, 1, "boot", "0.1.0"),
        *(f"192.0.2.{number % 250}", 7401, Platform(), "28.5.1"),
        NodeCapacity(4000, 8 * GIB),
    )
    return Node(
        record,
        NodeCondition[condition],
        NOW_S - 86_400,
        info=info,
        usage=NodeUsage(cpu_millis, 2 * GIB + number * 100 * MIB, 40 * GIB),
        reserved=NodeCapacity(1500, 2 * GIB),
        tasks=3,
    )


def a_screen_task(
    number: int,
    service: str,
    slot: int,
    *,
    project: str = "shop",
    node: int = 1,
    state: SlotState = SlotState.RUNNING,
    reason: str = "",
    cpu_millis: int = 20,
) -> Task:
    """Return a task that has run for an hour."""
    is_well = state is SlotState.RUNNING
    observed = AttemptReport(
        task_id(number),
        1 if is_well else 4,
        AttemptState.RUNNING,
        Health.HEALTHY if is_well else Health.UNHEALTHY,
        "4f1d" * 16,
        f"10.192.{node * 2}.{slot + 1}",
        since_unix_s=NOW_S - 3_700 if is_well else NOW_S - 190,
    )
    return Task(
        SlotKey(project, service, slot),
        state,
        task_id(number),
        a_node(node).node_id,
        f"n{node}",
        3,
        image=f"registry.example/{service}:1.4",
        observed=observed,
        reason=reason,
        usage=TaskUsage(task_id(number), cpu_millis, 34 * MIB + number * MIB),
    )


def shop() -> list[ObjectChange]:
    """Return a cluster of three nodes; one task of the shop is not healthy."""
    running, unhealthy = SlotState.RUNNING, SlotState.UNHEALTHY
    tasks = [
        a_screen_task(1, "web", 1, node=1, cpu_millis=312),
        a_screen_task(2, "web", 2, node=2, cpu_millis=274),
        a_screen_task(3, "web", 3, node=3, state=unhealthy, reason=UNHEALTHY, cpu_millis=4),
        a_screen_task(4, "db", 1, node=2, cpu_millis=96),
        a_screen_task(5, "mail", 1, node=1),
        a_screen_task(6, "grafana", 1, project="metrics", node=3, cpu_millis=41),
    ]
    web = a_service("web", replicas=3, image="registry.example/web:1.4", ports=(a_port(80, 8080),))
    job = ServiceMode(ServiceModeKind.REPLICATED_JOB, 1)
    specs = [
        ("shop", web, 3, {running: 2, unhealthy: 1}, (f"web.3: {UNHEALTHY}",)),
        ("shop", a_service("db", image="postgres:17"), 1, {running: 1}, ()),
        ("shop", a_service("mail", image="registry.example/mail:2"), 1, {running: 1}, ()),
        ("shop", a_service("migrate", mode=job), 1, {SlotState.COMPLETED: 1}, ()),
        ("metrics", a_service("grafana", image="grafana/grafana:12"), 1, {running: 1}, ()),
    ]
    services = [
        Service(
            replace(
                a_record(spec, revision=3, project=project),
                created_unix_s=NOW_S - 3_700,
                by="ann",
                vip="10.193.0.9",
            ),
            tuple(SlotStateCount(state, count) for state, count in slots.items()),
            desired,
            is_converged=not problems,
            problems=problems,
        )
        for project, spec, desired, slots, problems in specs
    ]
    healthy = SlotStateCount(running, 4), SlotStateCount(unhealthy, 1)
    projects = [
        Project("shop", 9, NOW_S - 9e5, NOW_S - 3_700, 4, healthy, ports=(a_port(80, 8080),)),
        Project("metrics", 8, NOW_S - 9e6, NOW_S - 8e5, 1, (SlotStateCount(running, 1),)),
    ]
    nodes = [a_screen_node(number, cpu_millis=400 * number) for number in (1, 2, 3)]
    return [
        *(ObjectChange(project=each) for each in projects),
        *(ObjectChange(service=each) for each in services),
        *(ObjectChange(task=each) for each in tasks),
        *(ObjectChange(node=each) for each in nodes),
    ]


class FakeClient:
    """Answers from a list of objects.

    Attributes:
        calls: Names of the calls that changed something, with what was asked.
        refusal: Raised by every change, if it is set.
        older: Nodes of an older version.
    """

    def __init__(self, objects: Sequence[ObjectChange]) -> None:
        """Have these objects."""
        self.objects = objects
        self.calls: list[tuple[Any, ...]] = []
        self.refusal: Exception | None = None
        self.metric_queries: list[dict[str, Any]] = []

    async def watch(
        self, kinds: Sequence[WatchKind], project: str = "", **_: Any
    ) -> AsyncIterator[WatchResponse]:
        """Tell all objects, and nothing more."""
        changes = tuple(self.objects)
        if WatchKind.EVENT in kinds:
            changes = tuple(ObjectChange(event=each) for each in self.events())
        yield WatchResponse(HEADER, is_complete=True, changes=changes)
        await asyncio.Event().wait()

    def events(self) -> list[Event]:
        """Return what happened to the shop."""
        kind, warning = EventKind.TASK, EventLevel.WARNING
        message = f"shop/web.3 is unhealthy: {UNHEALTHY}"
        return [
            Event(1, NOW_S - 3_700, EventKind.SERVICE, EventLevel.INFO, "shop/web", "revision 3"),
            Event(2, NOW_S - 190, kind, warning, "shop/web.3", message, "unhealthy"),
        ]

    async def list_problems(
        self, project: str = "", *, with_ended: bool = False, with_diagnosis: bool = False
    ) -> ListProblemsResponse:
        """Return that a replica is missing."""
        message, step = f"2 of 3 replicas are ready: {UNHEALTHY}", "dray explain shop/web"
        problem = Problem("replicas", "shop/web", "shop", "web", "", message, step, NOW_S - 190)
        diagnosis = Diagnosis(Verdict.FAILING, (complete_problem(problem),))
        return ListProblemsResponse(HEADER, (problem,), diagnosis if with_diagnosis else None)

    async def check_permissions(
        self, methods: Sequence[str], projects: Sequence[str]
    ) -> CheckPermissionsResponse:
        """Allow everything."""
        allowed = (ProjectPermissions(project, tuple(methods)) for project in projects)
        return CheckPermissionsResponse(HEADER, tuple(allowed))

    async def list_protected_volumes(
        self, project: str = "", *, with_unprotected: bool = False
    ) -> ListProtectedVolumesResponse:
        """Return that the only volume has no backup."""
        data = (ProtectedVolume("shop", "data", "shop_data", "n2"),) * with_unprotected
        return ListProtectedVolumesResponse(HEADER, (), data, with_unprotected)

    async def list_replicated_volumes(self, project: str) -> ListReplicatedVolumesResponse:
        """Return none."""
        return ListReplicatedVolumesResponse(HEADER)

    def _of(self, project: str, service: str) -> Service:
        found = (each.service for each in self.objects)
        return next(
            each
            for each in found
            if each and (each.record.project, each.record.spec.name) == (project, service)
        )

    async def get_service(self, project: str, service: str) -> GetServiceResponse:
        """Return a service."""
        return GetServiceResponse(HEADER, self._of(project, service))

    async def explain_service(self, project: str, service: str, _: int) -> ExplainServiceResponse:
        """Return what its problems say."""
        listed = (await self.list_problems(with_diagnosis=True)).diagnosis.problems
        problems = tuple(problem for problem in listed if problem.service == service)
        diagnosis = Diagnosis(Verdict.FAILING if problems else Verdict.HEALTHY, problems)
        return ExplainServiceResponse(HEADER, self._of(project, service), diagnosis=diagnosis)

    async def list_tasks(
        self, project: str = "", services: Sequence[str] = (), *, node: str = ""
    ) -> ListTasksResponse:
        """Return the tasks of services, or of a node."""
        tasks = (each.task for each in self.objects)
        return ListTasksResponse(
            HEADER,
            tuple(
                each
                for each in tasks
                if each and (each.slot.service in services or each.node_name == node)
            ),
        )

    async def get_metrics(
        self, project: str = "", service: str = "", **query: Any
    ) -> GetMetricsResponse:
        """Return a range of the last week, with a slow release, a leak and an outage."""
        self.metric_queries.append({"project": project, "service": service, **query})
        return build_history(HEADER, NOW_S, project, service, **query)

    async def list_nodes(self) -> ListNodesResponse:
        """Return all nodes."""
        return ListNodesResponse(HEADER, tuple(each.node for each in self.objects if each.node))

    async def list_services(self, _: str = "") -> ListServicesResponse:
        """Return all services."""
        found = tuple(each.service for each in self.objects if each.service)
        return ListServicesResponse(HEADER, found)

    async def list_storage(self, node: str, *, with_sizes: bool = False) -> StorageAnswer:
        """Return images that all nodes have, one that nothing needs, and a volume of each."""
        names = ("registry.example/web:1.4", "postgres:17", "registry.example/web:0.9")
        images = tuple(
            StoredImage(
                f"sha256:{number}a",
                (name,),
                size_bytes=(number + 1) * 90 * MIB,
                created_unix_s=NOW_S - 9e5,
                containers=int(number < 2),
            )
            for number, name in enumerate(names)
        )
        size = 512 * MIB if with_sizes else None
        users = ("shop/db.1",) if node == "n2" else ()
        volume = StoredVolume("shop_data", "local", "shop", "data", NOW_S - 9e5, size, users)
        return StorageAnswer(images, (volume,))

    async def remove_storage(
        self, node: str, removal: StorageRemoval
    ) -> AsyncIterator[StorageRemoved]:
        """Remove all that is named."""
        if self.refusal is not None:
            raise self.refusal
        for name in (*removal.images, *removal.volumes):
            self.calls.append(("remove", node, name))
            yield StorageRemoved(name)

    async def get_project(
        self, project: str, *, with_environment: bool = True
    ) -> GetProjectResponse:
        """Return a project with a secret and a config."""
        db = self._of("shop", "db").record.spec
        container = replace(db.task.container, secrets=(FileMount("password", "/run/pw"),))
        if with_environment:
            container = replace(container, environment=(("API_KEY", "hunter2"),))
        service = replace(db, task=replace(db.task, container=container))
        services = (service,) if project == "shop" else ()
        contents = (SecretSpec("password", "shop_password"),) if project == "shop" else ()
        spec = ProjectSpec(
            project, services, secrets=contents, configs=(ConfigSpec("site", f"{project}_site"),)
        )
        return GetProjectResponse(HEADER, spec=spec)

    async def get_ingress(self) -> GetIngressResponse:
        """Return a route with a certificate."""
        route = IngressRoute("shop.example.com", 80)
        issuer = "acme https://acme.example/directory"
        status = RouteStatus(
            ServiceKey("shop", "web"), route, issuer, NOW_S + 60 * 86_400, state="up"
        )
        return GetIngressResponse(HEADER, is_enabled=True, routes=(status,))

    async def remove_project(self, project: str, write: Any = None) -> RemoveProjectResponse:
        """Remove it."""
        self._note(write, "down", project)
        return RemoveProjectResponse(HEADER, 5)

    async def list_jobs(self, *_: Any) -> ListJobsResponse:
        """Return a job that runs every night, and did so last night."""
        run = Run(7, NOW_S - 3_600, NOW_S - 3_600, NOW_S - 3_600, NOW_S - 3_540, 0)
        job = Job("shop", "backup", "0 3 * * *", next_unix_s=NOW_S + 82_800, runs=(run,))
        return ListJobsResponse(HEADER, (job,))

    async def list_revisions(self, project: str, service: str, **_) -> ListRevisionsResponse:
        """Return three revisions, the newest first."""
        newest = self._of(project, service).record
        return ListRevisionsResponse(
            HEADER,
            tuple(
                replace(
                    newest, revision=ServiceRevision(number), created_unix_s=NOW_S - 9_000 / number
                )
                for number in (3, 2, 1)
            ),
        )

    async def diff_revisions(
        self, project: str, service: str, *, to_revision: int
    ) -> DiffRevisionsResponse:
        """Return another image."""
        return DiffRevisionsResponse(HEADER, to_revision - 1, to_revision, (self.change(),))

    def change(self) -> SpecChange:
        """Return what differs between any two revisions."""
        images = "registry.example/web:1.3", "registry.example/web:1.4"
        return SpecChange("image", *images, replaces_tasks=True)

    def _note(self, write: Any, *call: Any) -> None:
        if self.refusal is not None:
            raise self.refusal
        if write is None or not write.dry_run:
            self.calls.append(call)

    async def scale_services(
        self, project: str, replicas: Mapping[str, int], write: Any = None, *, is_stop: bool = False
    ) -> ScaleServicesResponse:
        """Plan one task more."""
        self._note(write, "stop" if is_stop else "scale", project, dict(replicas))
        slot = SlotKey(project, next(iter(replicas)), 4)
        action = PlannedAction(PlannedActionKind.CREATE, slot, to_node="n2")
        return ScaleServicesResponse(HEADER, actions=(action,))

    async def control_services(
        self, project: str, action: ServiceAction, services: Sequence[str] = (), write: Any = None
    ) -> ControlServicesResponse:
        """Start three replicas of each service, and two of db."""
        self._note(write, action.name.lower(), project, list(services))
        counts = {**dict.fromkeys(services, "3"), "db": "2"}
        changes = tuple(
            ServiceChange(
                name, ChangeKind.UPDATED, changes=(SpecChange("deploy.replicas", "0", n),)
            )
            for name, n in counts.items()
        )
        return ControlServicesResponse(HEADER, services=changes)

    async def revert_service(
        self, project: str, service: str, revision: int, write: Any = None
    ) -> RevertServiceResponse:
        """Tell another image."""
        self._note(write, "revert", project, service, revision)
        now = self.change()
        back = replace(now, before=now.after, after=now.before)
        change = ServiceChange(service, ChangeKind.REPLACED, 4, 3, (back,))
        return RevertServiceResponse(HEADER, change)

    async def promote_service(
        self, project: str, service: str, write: Any
    ) -> PromoteServiceResponse:
        """Record the revision that was meant."""
        self._note(write, "promote", project, service, write.if_revision)
        return PromoteServiceResponse(HEADER)

    async def run_service(self, project: str, service: str, write: Any = None) -> None:
        """Record it."""
        self._note(write, "run", project, service)

    async def list_syncs(self, project: str = "") -> ListSyncsResponse:
        """Return none."""
        return ListSyncsResponse(HEADER)

    async def get_build_log(self, project: str) -> GetBuildLogResponse:
        """Return no build."""
        return GetBuildLogResponse(HEADER)

    async def run_sync(self, project: str, write: Any = None) -> None:
        """Record it."""
        self._note(write, "deploy", project)

    async def set_silence(self, duration_s: float, write: Any, **scope: str) -> None:
        """Record it."""
        self._note(write, "silence", duration_s, *scope.values())

    async def list_alert_targets(self) -> ListAlertTargetsResponse:
        """Return a silence."""
        silence = Silence("shop", "mail", until_unix_s=NOW_S + 600, by="ann")
        return ListAlertTargetsResponse(HEADER, silences=(silence,))

    async def list_events(self, **_: Any) -> ListEventsResponse:
        """Return the newest first."""
        return ListEventsResponse(HEADER, tuple(self.events()[::-1]))

    async def list_risks(self, _: str) -> ListRisksResponse:
        """Return one outage."""
        risk = Risk("n2", "outage", "volume", "shop/db stays down", "add x-dray.copies")
        return ListRisksResponse(HEADER, (risk,))

    async def list_backup_targets(self) -> ListBackupTargetsResponse:
        """Return one."""
        target = BackupTarget("nas", BackupTargetSpec("s3://bucket"))
        return ListBackupTargetsResponse(HEADER, (target,))

    async def list_backups(self, project: str, volume: str) -> ListBackupsResponse:
        """Return two, the oldest first."""
        backups = (Backup(f"{n}" * 64, NOW_S - 9_000 / n, volume, "nas", "n2") for n in (1, 2))
        return ListBackupsResponse(HEADER, tuple(backups))

    async def get_node(self, node: str) -> GetNodeResponse:
        """Return a node."""
        nodes = (each.node for each in self.objects)
        return GetNodeResponse(HEADER, next(it for it in nodes if it and it.record.name == node))

    async def check_drain(self, *_: Any, **__: Any) -> CheckDrainResponse:
        """Find no risk in a shutdown."""
        return CheckDrainResponse(HEADER)

    async def preview_drain_files(self, node: str) -> PreviewDrainFilesResponse:
        """Return one changed file."""
        replica = ReplicaFiles(SlotKey("shop", "web", 1), ChangedFiles(("/app/.key",), 1))
        return PreviewDrainFilesResponse(HEADER, (replica,))

    async def update_node(
        self, node: str, write: Any = None, *, availability: Availability, force: bool = False
    ) -> UpdateNodeResponse:
        """Plan one move."""
        self._note(write, "node", node, availability.name)
        slot = SlotKey("shop", "web", 1)
        move = PlannedAction(PlannedActionKind.MOVE, slot, node, "n2")
        return UpdateNodeResponse(HEADER, actions=(move,))

    async def stream_logs(self, query: LogQuery) -> AsyncIterator[StreamLogsResponse]:
        """Write a few lines of each slot, then nothing more."""
        lines = self.lines(query)
        if query.previous:
            lines = [replace(lines[0], line=b"panic: out of connections")]
        yield answer_query(query, lines)
        if query.follow:
            await asyncio.Event().wait()

    def lines(self, query: LogQuery) -> list[LogLine]:
        """Return what the tasks have written."""
        texts = (
            b'10.192.0.1 "GET /products HTTP/1.1" 200 5120',
            b'10.192.0.1 "GET /basket HTTP/1.1" 200 911',
            b"\x1b[31mcannot connect to db:5432\x1b[0m: connection refused, trying again in 5 s",
        )
        tasks = [each.task for each in self.objects if each.task]
        return [
            LogLine(task.task_id, task.slot, 1, int((NOW_S + at) * 1e9) + number, line=text)
            for at, text in enumerate(texts * 8)
            for number, task in enumerate(tasks)
            if task.task_id
            and task.slot.service in query.services
            and task.slot.slot in (query.slots or (task.slot.slot,))
        ]
