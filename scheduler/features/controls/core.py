"""Selects the services of a start, stop, restart or removal, and drafts it as one write.

The planner keeps the order of dependencies, so nothing depends on the caller after the write.
As in `docker compose`, services that the caller's file and its profiles lack are left out.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Final

from dray.cluster.database_losses import describe_database_loss, describe_unknown_loss
from dray.errors import FailedPrecondition, NotFound
from dray.model import (
    JOB_KINDS,
    ONLY_BY_HAND,
    DependencyCondition,
    ProjectSpec,
    RestartCondition,
    ServiceRecord,
    ServiceSpec,
)
from dray.scheduler.commands.core import projects
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.planning.reconcile.data.layer_databases import list_database_losses
from dray.scheduler.state.core.cluster import ClusterState
from dray.scheduler.state.core.lookup import refuse_if_unreadable, revisions_of, services_of
from dray.views import (
    ChangeKind,
    ControlServicesResponse,
    Service,
    ServiceAction,
    ServiceChange,
    ServiceSelection,
    SlotState,
)
from dray.views.text import join_truncated

NAMES_SHOWN_MAX: Final = 10
NOTES_MAX: Final = 100


@dataclass(frozen=True, slots=True)
class Control:
    """The arguments of `ControlServices`."""

    project: str
    action: ServiceAction
    names: tuple[str, ...] = ()
    selection: ServiceSelection | None = None
    includes_orphans: bool = False
    skip_dependents: bool = False
    accepts_data_loss: bool = False


def draft_control(state: ClusterState, control: Control, call: WriteContext) -> Draft:
    """Draft a call. The runs in its response's `awaited` have yet to be stopped.

    Raises:
        NotFound: There is no such service or project.
        FailedPrecondition: It would delete a database, or start a service without its job.
    """
    refuse_if_unreadable(state.snapshot, project=control.project)
    return _ControlDraft(state, control, call).build()


class _ControlDraft:
    def __init__(self, state: ClusterState, control: Control, call: WriteContext) -> None:
        self._state, self._control, self._call = state, control, call
        self._project, self._snapshot = control.project, state.snapshot
        self._deployed = services_of(state.snapshot, control.project, with_runs=True)
        self._notes: list[str] = []
        self._awaited: list[ServiceChange] = []
        self._covers_project = False

    def build(self) -> Draft:
        drafters = {
            ServiceAction.START: self._start,
            ServiceAction.STOP: self._stop,
            ServiceAction.RESTART: self._restart,
            ServiceAction.REMOVE: self._remove,
        }
        made = drafters[self._control.action](self._select())
        changes = made.reply.services if made else ()
        reply = ControlServicesResponse(
            revision=made.reply.revision if made else 0,
            services=tuple(change for change in changes if change.kind is not ChangeKind.KEPT),
            awaited=tuple(self._awaited),
            notes=tuple(self._notes[:NOTES_MAX]),
            covers_project=self._covers_project,
        )
        return replace(made or Draft((), (), self._snapshot, None, self._project), reply=reply)

    def _select(self) -> dict[str, ServiceRecord]:
        control, deployed, file = self._control, self._deployed, self._control.selection
        inactive = set(file.inactive_services if file else ())
        active = set(file.services if file else ())
        # As under Compose, only a start fails for a file that has not been deployed.
        if not deployed and (control.action is ServiceAction.START or not (active or inactive)):
            raise NotFound(
                f"there is no project {self._project} with services",
                hint="see `dray ls`",
                context={"missing": "project"},
            )
        if missing := set(control.names) - deployed.keys() - active - inactive:
            name = f"{self._project}/{min(missing):.100}"
            raise NotFound(f"there is no service {name}", hint="see `dray ps`")
        if control.names:
            return {name: deployed[name] for name in control.names if name in deployed}
        spared = {n for n, item in deployed.items() if file and not (n in active or _is_run(item))}
        if control.includes_orphans:
            spared &= inactive if control.action is ServiceAction.REMOVE else set()
        running = {name for name in spared if not deployed[name].spec.is_stopped}
        noted = {ServiceAction.REMOVE: spared, ServiceAction.STOP: running}.get(control.action)
        if noted:
            self._notes.append(
                "note: orphans and services of inactive profiles stay as they are: "
                f"{join_truncated(sorted(noted), NAMES_SHOWN_MAX)}; "
                f"`-p {self._project}` without -f includes them"
            )
        return {name: deployed[name] for name in sorted(deployed.keys() - spared)}

    def _end_runs(self, runs: Iterable[ServiceRecord]) -> None:
        self._awaited += (ServiceChange(run.spec.name, ChangeKind.REMOVED) for run in runs)

    def _remove(self, selected: Mapping[str, ServiceRecord]) -> Draft | None:
        if not self._control.names and len(selected) == len(self._deployed):
            self._covers_project = self._project in self._snapshot.projects
            return None
        self._end_runs(filter(_is_run, selected.values()))
        paths = frozenset(f"services.{n}" for n, item in selected.items() if not _is_run(item))
        wanted = projects.ApplyRequest(
            ProjectSpec(self._project), is_partial=True, removed_paths=paths
        )
        return projects.apply_project(self._snapshot, wanted, self._call) if paths else None

    def _restart(self, selected: Mapping[str, ServiceRecord]) -> Draft | None:
        control = self._control
        names = [name for name, item in selected.items() if control.names or not _is_run(item)]
        if not names:
            self._notes.append("nothing to restart")
            return None
        made = projects.restart_services(
            self._snapshot,
            self._project,
            names,
            self._call,
            skip_dependents=control.skip_dependents,
        )
        self._check_discarded_files(made)
        return made

    def _stop(self, selected: Mapping[str, ServiceRecord]) -> Draft | None:
        """Stop services. The name of a scheduled job means its runs; a service's does not."""
        is_named = bool(self._control.names)
        jobs = {name for name, item in selected.items() if is_named and item.spec.dray.schedule}
        for spec in (selected[name].spec for name in sorted(jobs)):
            if spec.dray.schedule != ONLY_BY_HAND and not spec.is_stopped:
                command = f"dray scale {self._project}/{spec.name}=0"
                self._notes.append(f"{spec.name} keeps its schedule: `{command}` suspends it")
        stoppable = {n: r for n, r in selected.items() if n not in jobs and self._is_stoppable(r)}
        for name, record in sorted(self._deployed.items()):
            if (run := record.spec.dray.run) is None:
                continue
            is_scheduled = bool(run.due_unix_s) and run.job in stoppable
            if run.job in jobs or is_scheduled or (is_named and name in selected):
                self._end_runs([record])
                self._notes.append(f"stopping {name}")
            elif not (is_named or run.due_unix_s):
                self._notes.append(
                    f"{name} keeps running: `dray stop {self._project}/{name}` stops it"
                )
        replicas = {name: 0 for name, record in stoppable.items() if not record.spec.is_stopped}
        earlier = [record for name, record in stoppable.items() if name not in replicas]
        if not (replicas or self._awaited):
            self._notes.append("nothing to stop")
            is_stopping = any(self._state.service_view(record).slots for record in earlier)
            if is_stopping and self._call.stop_grace_s is not None:
                self._notes.append(
                    "warning: -t does not apply to containers that are stopping already"
                )
        self._awaited += (
            ServiceChange(r.spec.name, ChangeKind.REMOVED, r.revision) for r in earlier
        )
        if not replicas:
            return None
        made = projects.scale_services(
            self._snapshot, self._project, replicas, self._call, is_stop=True
        )
        self._check_discarded_files(made)
        return made

    def _is_stoppable(self, record: ServiceRecord) -> bool:
        """Return whether to stop a service. A finished job keeps its result, which others need."""
        spec = record.spec
        if spec.is_stoppable and _is_job(spec) and not (spec.dray.schedule or spec.is_stopped):
            job = self._state.service_view(record)
            if 0 < job.desired <= _count_completed(job) + job.failed:
                return False
            self._notes.append(
                f"note: {spec.name} has not finished, so a start runs it anew; "
                "a job's containers are removed when they end"
            )
        return spec.is_stoppable

    def _check_discarded_files(self, made: Draft) -> None:
        """Name the services whose containers do not start again, and refuse to lose a database."""
        specs = (self._deployed[change.service].spec for change in made.reply.services)
        replaced = [s for s in specs if not (s.keeps_containers or s.is_stopped or _is_job(s))]
        if names := [spec.name for spec in replaced if not spec.task.container.security.read_only]:
            self._notes.append(
                "note: new containers have only the files in their mounts, "
                f"and x-dray.on_restart is replace for {join_truncated(names, NAMES_SHOWN_MAX)}"
            )
        if not replaced or self._control.accepts_data_loss:
            return
        leader, services = self._state.leader_state, {f"{self._project}/{s.name}" for s in replaced}
        nodes = leader.observed.nodes if leader else {}
        found = list_database_losses(self._snapshot, made.snapshot_after, nodes)
        losses = [loss for loss in found if loss.service in services]
        lines = list(map(describe_database_loss, losses[:NAMES_SHOWN_MAX]))
        if leader is None:  # only the leader has the nodes' reports
            lines = [describe_unknown_loss("the leader is not reachable")]
        if lines:
            raise FailedPrecondition(
                "\n".join(lines),
                hint=f"`dray {self._control.action.name.lower()} --yes` goes on anyway",
                context={"data_loss": "known" if any(loss.path for loss in losses) else "unknown"},
            )

    def _start(self, selected: Mapping[str, ServiceRecord]) -> Draft | None:
        names = self._control.names
        replicas, dependencies = self._choose_replicas(selected), self._find_dependencies(names)
        replicas |= {n: r.stopped_replicas for n, r in dependencies.items() if r.stopped_replicas}
        views = {n: self._state.service_view(r) for n, r in {**selected, **dependencies}.items()}
        exited = [name for name, view in views.items() if _has_exited(view)]
        for name in (name for name, view in views.items() if _has_stopped_replicas(view)):
            replicas[name] = self._deployed[name].spec.mode.replicas  # the same number starts them
        started = [*replicas, *exited]
        self._check_awaited_jobs(started)
        for name in dict.fromkeys((*names, *self._find_dependencies(started))):
            if name in self._deployed and name not in started:
                self._note_if_not_startable(self._deployed[name])
        # A successful wait says that they run, also of services that were not stopped.
        self._awaited += (
            ServiceChange(name, ChangeKind.UNCHANGED, record.revision)
            for name, record in selected.items()
            if not (_is_job(record.spec) or record.spec.is_stopped or name in started)
            if not views[name].is_converged
        )
        if not started:
            self._notes.append("nothing to start")
            return None
        return projects.start_services(self._snapshot, self._project, replicas, exited, self._call)

    def _choose_replicas(self, selected: Mapping[str, ServiceRecord]) -> dict[str, int]:
        """Return the replica counts of the stopped services that start.

        One that `dray scale` or its file set to 0 starts only if it is named. A revision that an
        earlier release stored has no cause, so of those the last that went to 0 count as stopped.
        """
        replicas = {n: r.stopped_replicas for n, r in selected.items() if r.stopped_replicas}
        stopped = (record for record in selected.values() if record.spec.is_stopped)
        last_request_id = None
        for record in sorted(stopped, key=lambda record: -record.created_unix_s):
            name, count = record.spec.name, record.stopped_replicas
            if not count:
                counts = (older.spec.scale for older in revisions_of(self._snapshot, record))
                count = next(filter(None, counts), 0)
            if count and not record.stays_stopped:
                last_request_id = last_request_id or record.request_id
            if self._control.names or (count and record.request_id == last_request_id):
                replicas[name] = count or 1
            elif count and name not in replicas:
                hint = f"`dray start {self._project}/{name}` starts it"
                self._notes.append(f"{name} stays stopped: it was scaled to 0; {hint}")
        return replicas

    def _find_dependencies(self, names: Iterable[str]) -> dict[str, ServiceRecord]:
        """Return the deployed services that the named ones depend on, directly or not."""
        found: dict[str, ServiceRecord] = {}
        queue = [name for name in names if name in self._deployed]
        for name in queue:
            for other in (
                dependency.service for dependency in self._deployed[name].spec.depends_on
            ):
                if other in self._deployed and other not in found:
                    found[other] = self._deployed[other]
                    queue.append(other)
        return found

    def _check_awaited_jobs(self, started: Iterable[str]) -> None:
        for name in started:
            for other in self._deployed[name].spec.depends_on:
                is_awaited = other.required and other.condition is DependencyCondition.COMPLETED
                if is_awaited and other.service not in self._deployed:
                    raise FailedPrecondition(
                        f"{name} waits for {other.service}, which is not deployed",
                        hint="`dray up` deploys and starts both",
                    )

    def _note_if_not_startable(self, record: ServiceRecord) -> None:
        spec, target = record.spec, f"{self._project}/{record.spec.name}"
        if spec.is_stopped:
            return
        if _is_job(spec):
            verb = "run" if spec.dray.schedule else "restart"
            why = f"it is a job; `dray {verb} {target}` starts it"
            self._notes.append(f"{spec.name} is not changed: {why}")
        elif 0 < _count_exited(view := self._state.service_view(record)) < view.desired:
            why = f"only some replicas have exited; `dray restart {target}` restarts all"
            self._notes.append(f"{spec.name} is not changed: {why}")


def _is_run(record: ServiceRecord) -> bool:
    return record.spec.dray.run is not None


def _is_job(spec: ServiceSpec) -> bool:
    return spec.mode.kind in JOB_KINDS


def _count_completed(service: Service) -> int:
    return sum(slots.count for slots in service.slots if slots.state is SlotState.COMPLETED)


def _count_exited(service: Service) -> int:
    """Return how many replicas have exited, and are not restarted by their policy."""
    condition = service.record.spec.task.restart.condition
    is_final = condition in (RestartCondition.NONE, RestartCondition.ON_FAILURE)
    return service.failed + (_count_completed(service) if is_final else 0)


def _has_exited(service: Service) -> bool:
    return not _is_job(service.record.spec) and 0 < service.desired <= _count_exited(service)


def _has_stopped_replicas(service: Service) -> bool:
    """Return whether a user has stopped some replicas with Docker, while others run."""
    spec, is_any = service.record.spec, any(slot.stopped for slot in service.slots)
    return is_any and spec.is_scalable and not (spec.is_stopped or _has_exited(service))
