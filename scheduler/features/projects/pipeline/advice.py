"""Finds the warnings of a deployment that depend on the cluster. None of them stops it."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass
from typing import Final

from dray import views
from dray.api.v1 import cluster_pb2
from dray.cluster.ingress import is_public
from dray.cluster.notices import Notice
from dray.compose.changes.diff import diff_replication
from dray.data.databases import find_database_mounts
from dray.deploy.host_names import find_dns_problems, resolve_host_names
from dray.deploy.node_gaps import describe_node_gaps
from dray.deploy.trusted_ranges import list_untrusting_settings
from dray.errors import DrayError
from dray.machine.core.capabilities import Use
from dray.model import ProjectSpec
from dray.scheduler.features.projects.pipeline.calls import SchedulerCalls
from dray.scheduler.features.projects.pipeline.core.container_notes import list_container_notices
from dray.scheduler.features.projects.pipeline.core.notes import (
    ProtectedSources,
    list_backup_notes,
    list_replication_notes,
    list_unprotected_databases,
)
from dray.scheduler.features.projects.pipeline.core.notice_log import NoticeLog, parse_notice
from dray.scheduler.features.risks.core.open_ports import list_open_databases
from dray.scheduler.store.core.snapshot import Snapshot
from dray.templates.swarm import could_expand_to, has_placeholders

_HOST_LOOKUPS_MAX: Final = 16  # names that are looked up
_COMPOSE_TIMEOUT_S: Final = 1.5  # a silent node must not delay every first deployment


@dataclass(frozen=True, slots=True)
class Advisor:
    """Adds the notices about a project to a log.

    Attributes:
        snapshot: The cluster before the deployment.
        deployed: The project in it; None: it is new.
    """

    calls: SchedulerCalls
    snapshot: Snapshot
    deployed: ProjectSpec | None
    submission: views.Submission
    notices: NoticeLog

    def add_file_notices(self) -> None:
        """Add what the reader of the files has found."""
        deployed, cluster = self._list_deployed(), self.snapshot.cluster
        self.notices.add(parse_notice(sent, deployed) for sent in self.submission.files.notices)
        self.notices.add(
            list_untrusting_settings(self.submission.docker_ranges, cluster.range_cidr)
        )

    async def check_services(self, project: ProjectSpec) -> None:
        """Add what its containers lack here, and the databases that it publishes."""

        def check() -> list[Notice]:
            lacking = list_container_notices(project, self._list_deployed())
            return [*lacking, *list_open_databases(self.deployed, project)]

        self.notices.add(await asyncio.to_thread(check))

    def _list_deployed(self) -> set[str]:
        return {spec.name for spec in self.deployed.services} if self.deployed else set()

    async def check_compose_containers(self, project: str) -> None:
        """Name `dray import compose` to a user who may list the nodes' other containers."""
        # The scheduler and the nodes refuse a second database server in any case.
        with contextlib.suppress(DrayError, TimeoutError):
            async with asyncio.timeout(_COMPOSE_TIMEOUT_S):
                request = cluster_pb2.ListComposeProjectsRequest(name=project)
                response = await self.calls.call(request, views.ListComposeProjectsResponse)
            if nodes := [found.node for found in response.projects if found.running_count]:
                self.notices.warn(
                    f"`docker compose` runs {project} on {', '.join(nodes)}; `dray import compose` "
                    "takes it over with its data and ports, and `dray up` does not"
                )

    async def check_nodes(self, project: ProjectSpec) -> None:
        """Warn of host names that do not lead to the nodes, and of programs that those lack."""
        uses = [Use.REPLICATION] if any(volume.copies > 1 for volume in project.volumes) else []
        uses += [Use.BACKUPS] if project.backups else []
        with contextlib.suppress(DrayError):  # advice must not stop a deployment
            await self._check_host_names(project)
            nodes = (await self.calls.list_nodes(is_advice=True)).nodes if uses else ()
            for warning in describe_node_gaps(nodes, uses):
                self.notices.warn(warning)

    async def _check_host_names(self, project: ProjectSpec) -> None:
        fields = {
            host: f"services.{service.name}.x-dray.ingress"
            for service in project.services
            for route in service.dray.ingress
            for host in route.hosts
        }
        if not fields:
            return
        request = cluster_pb2.GetIngressRequest()
        ingress = await self.calls.call(request, views.GetIngressResponse, is_advice=True)
        if not (ingress.is_enabled or self.submission.enables_ingress):
            host, field = next(iter(fields.items()))
            self.notices.warn(f"no node serves {host} yet: run `dray ingress enable`", field=field)
            return
        public = [host for host in fields if is_public(host) and host[0] != "*"][:_HOST_LOOKUPS_MAX]
        resolved = await asyncio.to_thread(resolve_host_names, public)
        addresses = set()
        if resolved and not ingress.entry_nodes:  # a floating address or a load balancer is none
            nodes = (await self.calls.list_nodes(is_advice=True)).nodes
            addresses = {node.info.advertise_address for node in nodes if node.info is not None}
        for host, reason in find_dns_problems(resolved, addresses):
            self.notices.warn(reason, field=fields[host])

    async def find_unprotected_databases(
        self, project: ProjectSpec, kept: set[str]
    ) -> list[Notice]:
        """Return the databases without a backup; the deployed services `kept` stay as they are."""
        protected = await fetch_protected_sources(self.calls, project)
        notices = list_unprotected_databases(self.deployed, project, kept, protected)
        return await asyncio.to_thread(lambda: list(notices))

    def omit_backed_up_by_default(self, project: str, risks: list[Notice]) -> list[Notice]:
        """Leave out the new databases if the defaults, which apply once it is stored, cover it."""
        defaults = self.snapshot.protection.defaults if self.snapshot.protection else ()
        targets = [item.backup_target for item in defaults if item.project in ("", project)]
        has_default = next((target for target in reversed(targets) if target is not None), "")
        return [risk for risk in risks if not (has_default and risk.is_deployed is False)]

    async def describe_data_changes(
        self, project: ProjectSpec, kept: set[str], *, is_dry_run: bool
    ) -> None:
        """After the write, name the changes to backups and replicas, which no service shows."""
        deployed, is_confidential = self.deployed, self.submission.files.is_confidential
        old = {volume.key: volume for volume in deployed.volumes} if deployed else {}
        has_changed = any(diff_replication(old[v.key], v) for v in project.volumes if v.key in old)
        replicated = views.ListReplicatedVolumesResponse()
        if has_changed and not is_dry_run:
            with contextlib.suppress(DrayError):  # the notes are then less exact
                request = cluster_pb2.ListReplicatedVolumesRequest(project=project.name)
                replicated = await self.calls.call(request, type(replicated), is_advice=True)
        notes = list_backup_notes(deployed, project, kept, is_confidential=is_confidential)
        notes += list_replication_notes(
            deployed, project, is_confidential=is_confidential, replicated=replicated.volumes
        )
        for note in notes:
            self.notices.warn(note)


async def fetch_protected_sources(calls: SchedulerCalls, project: ProjectSpec) -> ProtectedSources:
    """Return what the cluster backs up and what it does not, if a project may have a database."""
    containers = (spec.task.container for spec in project.services)
    if not (project.volumes or any(map(find_database_mounts, containers))):
        return ProtectedSources()
    request = cluster_pb2.ListProtectedVolumesRequest(project=project.name, with_unprotected=True)
    try:
        response = await calls.call(request, views.ListProtectedVolumesResponse, is_advice=True)
    except DrayError:  # advice must not stop a deployment
        return ProtectedSources()
    names = [volume.name for volume in response.volumes]
    per_replica = (spec for spec in project.volumes if has_placeholders(spec.name))
    keys = [spec.key for spec in per_replica if any(could_expand_to(spec.name, n) for n in names)]
    return ProtectedSources(
        (*keys, *(volume.volume for volume in response.volumes)),
        frozenset(volume.name for volume in response.unprotected if volume.has_database),
    )
