"""Handles the Docker API endpoints that change the cluster, with the caller's permissions."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import weakref
from dataclasses import dataclass, replace
from typing import Final, TypeAlias

from dray.client import Client, Write
from dray.clock import Clock
from dray.docker_api.cluster import CachedCluster
from dray.docker_api.core.answers.cluster_objects import StoredProject
from dray.docker_api.core.answers.services import is_rolled_back
from dray.docker_api.core.changes import (
    check_subnets,
    describe_unused_subnets,
    parse_config,
    parse_network,
    parse_node_update,
    parse_project_key,
    parse_registry_auth_header,
    parse_secret,
)
from dray.docker_api.core.entries import Entry, find_entry
from dray.docker_api.core.names import ProjectResources, index_resource_names
from dray.docker_api.core.routes import Route
from dray.docker_api.core.service_requests import (
    ServiceRequest,
    apply_service_changes,
    flag_file_templates,
    parse_service_request,
    restart_unhealthy_at_once,
)
from dray.docker_api.core.values import (
    Json,
    derive_object_id,
    get_integer,
    get_object,
    get_string,
    parse_body,
)
from dray.docker_api.reads import ReadHandlers
from dray.docker_api.wire import HandlerResult, Reply, json_reply
from dray.errors import (
    AlreadyExists,
    FailedPrecondition,
    InvalidRequest,
    NotFound,
    RevisionConflict,
    Unimplemented,
)
from dray.model import (
    ConfigSpec,
    NetworkSpec,
    ProjectSpec,
    SecretSpec,
    ServiceModeKind,
    ServiceSpec,
)
from dray.names import check_project_name, check_service_name
from dray.response_warnings import receive_warnings
from dray.templates.swarm import STANDALONE_SERVICES_PROJECT, swarm_service_id, swarm_service_name
from dray.utils.polling import poll
from dray.views import Service

_CONFLICT_ATTEMPTS_MAX: Final = 10  # on revision conflicts
_REMOVAL_TIMEOUT_S: Final = 30.0  # a redeployed stack waits this long for its removal to finish
_POLL_INTERVAL_S: Final = 0.25
_REMEMBERED_REMOVALS_MAX: Final = 10_000
_OUT_OF_SEQUENCE_MESSAGE: Final = "update out of sequence"  # clients retry on this exact message
_ResourceSpec: TypeAlias = NetworkSpec | ConfigSpec | SecretSpec
_SECTION_BY_SPEC_TYPE: Final = {
    NetworkSpec: "networks",
    ConfigSpec: "configs",
    SecretSpec: "secrets",
}


@dataclass(frozen=True, slots=True)
class _ProjectResource:
    """A network, config or secret, and the project that defines it."""

    spec: _ResourceSpec
    project: StoredProject


class WriteHandlers:
    """The handlers of the endpoints that change state."""

    def __init__(self, cluster: CachedCluster, reads: ReadHandlers, clock: Clock) -> None:
        """Write to the cluster; `reads` finds what is named."""
        self._cluster = cluster
        self._read_handlers = reads
        self._clock = clock
        self._project_locks = weakref.WeakValueDictionary[str, asyncio.Lock]()
        # What was removed with its stack, by id; a secret is kept under its project and key.
        self._removed_resource_ids: dict[str, tuple[str, str] | None] = {}

    # --- services ---

    async def create_service(self, target: Route, body: bytes, auth: str) -> HandlerResult:
        """Create a service."""
        request = parse_body(body)
        request["Name"] = name = get_string(request, "Name") or f"service-{secrets.token_hex(4)}"
        project_key = parse_project_key(request)
        check_project_name(project_key.project)
        check_service_name(project_key.key)
        async with self._get_project_lock(project_key.project), self._cluster.client() as client:
            for _ in range(_CONFLICT_ATTEMPTS_MAX):
                stored = await self._get_project_after_removal(client, project_key.project)
                with contextlib.suppress(NotFound):
                    await client.get_service(project_key.project, project_key.key)
                    raise AlreadyExists(f"service {name} already exists")
                names = _get_project_resources(stored, project_key.project)
                wanted = parse_service_request(
                    project_key.key, request, names, await self._fetch_resource_names(client)
                )
                wanted = await self._add_subnet_warnings(client, wanted, names)
                wanted = restart_unhealthy_at_once(wanted)
                with receive_warnings() as warnings:
                    applied = await self._try_apply_service(client, stored, wanted, auth)
                if applied is not None:
                    api_id = swarm_service_id(project_key.project, project_key.key)
                    shown = [*applied.warnings, *warnings] or None
                    return json_reply({"ID": api_id, "Warnings": shown}, 201)
        raise RevisionConflict(_OUT_OF_SEQUENCE_MESSAGE)

    async def update_service(self, target: Route, body: bytes, auth: str) -> HandlerResult:
        """Update a service, or roll it back."""
        request = parse_body(body)
        is_rollback = target.get_query_choice("rollback", "none", "previous") == "previous"
        # Both mean the same here: logins belong to the project, not to a revision.
        target.get_query_choice("registryAuthFrom", "spec", "previous-spec")
        async with self._cluster.client() as client:
            for _ in range(_CONFLICT_ATTEMPTS_MAX):
                latest = await self._read_handlers.find_service(client, target.object_name)
                _check_object_version(target, latest.record.revision)
                with receive_warnings() as warnings:
                    if is_rollback:
                        await self._roll_back(client, latest)
                        return json_reply({"Warnings": warnings or None})
                    async with self._get_project_lock(latest.record.project):
                        wanted = await self._try_update_service(client, latest, request, auth)
                if wanted is not None:
                    return json_reply({"Warnings": [*wanted.warnings, *warnings] or None})
        raise RevisionConflict(_OUT_OF_SEQUENCE_MESSAGE)

    async def _add_subnet_warnings(
        self, client: Client, wanted: ServiceRequest, names: ProjectResources
    ) -> ServiceRequest:
        """Warn of unused subnets here, because the CLI prints warnings only for services."""
        range_cidr = (await self._cluster.get_cluster_record(client)).range_cidr
        warnings = (
            describe_unused_subnets(names.networks[attachment.network], range_cidr)
            for attachment in wanted.service.task.networks
            if attachment.network in names.networks and not attachment.ipv4_address
        )
        return replace(wanted, warnings=(*wanted.warnings, *filter(None, warnings)))

    async def _roll_back(self, client: Client, latest: Service) -> None:
        project, name = latest.record.project, latest.record.spec.name
        if is_rolled_back(await self._cluster.resolve_rollback(client, latest)):
            raise FailedPrecondition(
                f"service {swarm_service_name(project, name)} does not have a previous spec: "
                "its last update was already rolled back",
                hint=f"`dray history {project}/{name}` lists older revisions",
            )
        await client.revert_service(project, name, write=Write(if_revision=latest.record.revision))

    async def _try_update_service(
        self, client: Client, latest: Service, request: Json, auth: str
    ) -> ServiceRequest | None:
        """Apply the requested changes to the spec in effect; None after a concurrent change."""
        project, name = latest.record.project, latest.record.spec.name
        if get_string(request, "Name") not in ("", swarm_service_name(project, name)):
            raise InvalidRequest("renaming services is not supported")
        stored = await self._get_project_after_removal(client, project)
        newest = (await client.get_service(project, name)).service
        if newest is None or newest.record.revision != latest.record.revision:
            return None
        service = await self._cluster.resolve_rollback(client, latest)
        current = service.record.spec
        names = _get_project_resources(stored, project)
        known = await self._fetch_resource_names(client)
        wanted = apply_service_changes(current, request, names, known)
        force = get_integer(get_object(request, "TaskTemplate"), "ForceUpdate") or 0
        is_forced = force != current.task.force
        if not is_forced and _is_scaling_enough(service, latest.record.spec, wanted.service):
            image = current.task.container.image.reference
            if credentials := parse_registry_auth_header(auth, image):
                await client.apply_project(
                    ProjectSpec(project), registry_credentials=credentials, is_partial=True
                )
            await client.scale_services(project, {name: wanted.service.mode.replicas})
            return ServiceRequest(wanted.project)
        wanted = await self._add_subnet_warnings(client, wanted, names)
        return await self._try_apply_service(client, stored, wanted, auth, is_forced=is_forced)

    async def _try_apply_service(
        self,
        client: Client,
        stored: StoredProject | None,
        wanted: ServiceRequest,
        auth: str,
        *,
        is_forced: bool = False,
    ) -> ServiceRequest | None:
        """Apply a service, and return it; None after a concurrent change."""
        image = wanted.service.task.container.image.reference
        try:
            await client.apply_project(
                wanted.project,
                Write(if_revision=stored.project.revision if stored else 0),
                registry_credentials=parse_registry_auth_header(auth, image),
                force_replace=is_forced,
                is_partial=True,
            )
        except RevisionConflict:
            return None
        return wanted

    async def remove_service(self, target: Route, _: bytes, __: str) -> HandlerResult:
        """Remove a service; removing a stack's last one removes the stack, but not its data."""
        async with self._cluster.client() as client:
            record = (await self._read_handlers.find_service(client, target.object_name)).record
            siblings = (await client.list_services(record.project)).services
            if record.project != STANDALONE_SERVICES_PROJECT and len(siblings) == 1:
                await self._remove_project(client, record.project)
            elif record.spec.dray.run is not None:  # a one-off run is removed when it stops
                await client.stop_run(record.project, record.spec.name)
            else:
                await self._remove_from_project(
                    client, record.project, f"services.{record.spec.name}"
                )
        return Reply(b"")

    # --- networks, secrets and configs ---

    async def create_network(self, target: Route, body: bytes, _: str) -> HandlerResult:
        """Create an overlay network; other networks are left to the engine."""
        request = parse_body(body)
        if request.get("Driver") != "overlay" and request.get("Scope") != "swarm":
            return None
        project, network = parse_network(request)
        async with self._cluster.client() as client:
            range_cidr = (await self._cluster.get_cluster_record(client)).range_cidr
        check_subnets(project, network, range_cidr)
        await self._create_resource(project, network)
        api_id = derive_object_id("network", network.name)
        warning = describe_unused_subnets(network, range_cidr)
        return json_reply({"Id": api_id, "Warning": warning}, 201)

    async def remove_network(self, target: Route, _: bytes, __: str) -> HandlerResult:
        """Remove a network of the cluster; another one is the engine's."""
        is_ours = (
            target.object_name in self._removed_resource_ids
            or await self._read_handlers.find_network(target.object_name)
        )
        return await self._remove_resource(target.object_name, NetworkSpec) if is_ours else None

    async def create_secret(self, target: Route, body: bytes, _: str) -> HandlerResult:
        """Create a secret."""
        project, secret = parse_secret(parse_body(body))
        await self._create_resource(project, secret)
        return json_reply({"ID": derive_object_id("secret", secret.name)}, 201)

    async def update_secret(self, target: Route, body: bytes, _: str) -> HandlerResult:
        """Change a secret."""
        return await self._update_secret_or_config(target, parse_secret(parse_body(body))[1])

    async def remove_secret(self, target: Route, _: bytes, __: str) -> HandlerResult:
        """Remove a secret."""
        return await self._remove_resource(target.object_name, SecretSpec)

    async def create_config(self, target: Route, body: bytes, _: str) -> HandlerResult:
        """Create a config."""
        project, config = parse_config(parse_body(body))
        await self._create_resource(project, config)
        return json_reply({"ID": derive_object_id("config", config.name)}, 201)

    async def update_config(self, target: Route, body: bytes, _: str) -> HandlerResult:
        """Change a config."""
        return await self._update_secret_or_config(target, parse_config(parse_body(body))[1])

    async def remove_config(self, target: Route, _: bytes, __: str) -> HandlerResult:
        """Remove a config."""
        return await self._remove_resource(target.object_name, ConfigSpec)

    async def _create_resource(self, project: str, entry: _ResourceSpec) -> None:
        check_project_name(project)
        section = _SECTION_BY_SPEC_TYPE[type(entry)]
        async with self._cluster.client() as client:
            await self._get_project_after_removal(client, project)
            if await self._find_resource(client, entry.name, type(entry)) is not None:
                raise AlreadyExists(f"{section[:-1]} {entry.name} already exists")
            await client.apply_project(_make_partial_project(project, entry), is_partial=True)

    async def _update_secret_or_config(
        self, target: Route, entry: ConfigSpec | SecretSpec
    ) -> HandlerResult:
        """Change the labels; in a stack the data too, as `docker stack deploy` asks for."""
        kind = _SECTION_BY_SPEC_TYPE[type(entry)][:-1]
        async with self._cluster.client() as client:
            resource = await self._find_resource(client, target.object_name, type(entry))
            if resource is None:
                raise NotFound(f"{kind} {target.object_name} not found")
            stored, old = resource.project, resource.spec
            assert not isinstance(old, NetworkSpec)
            _check_object_version(target, stored.project.revision)
            if entry.name != old.name:
                raise InvalidRequest(
                    f"{kind} {old.name} cannot be renamed: only updates to Labels are allowed"
                )
            entry = replace(entry, key=old.key)
            if stored.spec.name == STANDALONE_SERVICES_PROJECT or not entry.content:
                await self._relabel(client, stored, entry)
                return Reply(b"")
            if entry.template_driver == old.template_driver:
                # Only the scheduler can tell whether the data is the same.
                with contextlib.suppress(InvalidRequest):
                    await self._relabel(client, stored, entry)
                    return Reply(b"")
            await self._replace_content(client, stored, entry)
        return Reply(b"")

    async def _relabel(
        self, client: Client, stored: StoredProject, entry: ConfigSpec | SecretSpec
    ) -> None:
        """Set the labels of a secret or config.

        Raises:
            InvalidRequest: It has data that is not the stored one.
        """
        part = _make_partial_project(stored.spec.name, entry)
        await client.apply_project(
            ProjectSpec(part.name),
            is_partial=True,
            relabeled_configs=part.configs,
            relabeled_secrets=part.secrets,
        )

    async def _replace_content(
        self, client: Client, stored: StoredProject, entry: ConfigSpec | SecretSpec
    ) -> None:
        """Apply a secret or config together with its services, so that their tasks are replaced."""
        part = _make_partial_project(stored.spec.name, entry)
        section = _SECTION_BY_SPEC_TYPE[type(entry)]
        services = []
        for service in (await client.list_services(part.name)).services:
            spec = (await self._cluster.resolve_rollback(client, service)).record.spec
            mounted = {mount.source for mount in getattr(spec.task.container, section)}
            if entry.key in mounted and spec.dray.run is None:
                services.append(flag_file_templates(spec, ProjectResources.from_spec(part)))
        await client.apply_project(
            replace(part, services=tuple(services)),
            Write(if_revision=stored.project.revision),
            is_partial=True,
        )

    async def _remove_resource(self, term: str, kind: type[_ResourceSpec]) -> HandlerResult:
        section = _SECTION_BY_SPEC_TYPE[kind]
        async with self._cluster.client() as client:
            resource = await self._find_resource(client, term, kind)
            if resource is None:
                if term in self._removed_resource_ids:
                    if secret := self._removed_resource_ids[term]:
                        await _remove_kept_secret(client, *secret)
                    return Reply(b"", 204)
                raise NotFound(f"{section[:-1]} {term} not found")
            stored = resource.project
            project, path = stored.spec.name, f"{section}.{resource.spec.key}"
            resources = (stored.spec.networks, stored.spec.configs, stored.spec.secrets)
            has_more = (
                sum(map(len, resources)) > 1 or (await client.list_services(project)).services
            )
            if stored.project.is_removing:
                pass  # it goes with its last task
            elif has_more:
                await self._remove_from_project(client, project, path)
            else:
                await client.remove_project(project)
            if kind is SecretSpec and (stored.project.is_removing or not has_more):
                await _remove_kept_secret(client, project, resource.spec.key)
        return Reply(b"", 204)

    # --- nodes ---

    async def update_node(self, target: Route, body: bytes, _: str) -> HandlerResult:
        """Change a node's labels or availability."""
        request = parse_body(body)
        async with self._cluster.client() as client:
            node, role = await self._read_handlers.find_node(client, target.object_name)
            _check_object_version(target, node.revision)
            change = parse_node_update(node.record, role, request)
            await client.update_node(
                node.record.node_id,
                Write(if_revision=node.revision),
                labels=change.labels,
                labels_removed=change.labels_removed,
                availability=change.availability,
            )
        self._read_handlers.invalidate_node_cache()
        return Reply(b"")

    async def remove_node(self, target: Route, _: bytes, __: str) -> HandlerResult:
        """Remove a node for good."""
        async with self._cluster.client() as client:
            node, role = await self._read_handlers.find_node(client, target.object_name)
            if role == "manager":
                raise FailedPrecondition(
                    f"node {node.record.name} is a manager, and cannot be removed remotely",
                    hint="run `dray leave` there; `dray node rm` removes one that is lost",
                )
            await client.remove_node(node.record.node_id, force=target.get_query_flag("force"))
        self._read_handlers.invalidate_node_cache()
        return Reply(b"")

    # --- projects ---

    def _get_project_lock(self, project: str) -> asyncio.Lock:
        """Return the lock that keeps this server's service writes from conflicting."""
        return self._project_locks.setdefault(project, asyncio.Lock())

    async def _remove_from_project(self, client: Client, project: str, path: str) -> None:
        await client.apply_project(ProjectSpec(project), is_partial=True, removed=(path,))

    async def _remove_project(self, client: Client, project: str) -> None:
        """Remove a stack, remembering its resources so that deleting them afterwards succeeds."""
        for stored in await self._cluster.fetch_projects(client):
            if stored.spec.name == project:
                for section in _SECTION_BY_SPEC_TYPE.values():
                    for entry in getattr(stored.spec, section):
                        secret = (project, entry.key) if section == "secrets" else None
                        object_id = derive_object_id(section[:-1], entry.name)
                        self._removed_resource_ids[object_id] = secret
        while len(self._removed_resource_ids) > _REMEMBERED_REMOVALS_MAX:
            del self._removed_resource_ids[next(iter(self._removed_resource_ids))]
        await client.remove_project(project)

    async def _get_project_after_removal(self, client: Client, name: str) -> StoredProject | None:
        """Return a project, if there is one; wait for one that is being removed.

        Raises:
            FailedPrecondition: It is still there.
        """
        async for _ in poll(self._clock, _POLL_INTERVAL_S, _REMOVAL_TIMEOUT_S):
            projects = {
                project.spec.name: project for project in await self._cluster.fetch_projects(client)
            }
            stored = projects.get(name)
            if stored is None or not stored.project.is_removing:
                return stored
        raise FailedPrecondition(f"stack {name} is still being removed", hint="try again")

    async def _fetch_resource_names(self, client: Client) -> dict[str, dict[str, str]]:
        projects = await self._cluster.fetch_projects(client)
        return index_resource_names(
            stored.spec for stored in projects if not stored.project.is_removing
        )

    async def _find_resource(
        self, client: Client, term: str, kind: type[_ResourceSpec]
    ) -> _ProjectResource | None:
        """Return a network, secret or config by its id or name; None: there is none."""
        section = _SECTION_BY_SPEC_TYPE[kind]
        by_id = {
            derive_object_id(section[:-1], entry.name): _ProjectResource(entry, stored)
            for stored in await self._cluster.fetch_projects(client)
            for entry in getattr(stored.spec, section)
            if not entry.external
        }
        entries = [Entry(api_id, resource.spec.name, {}) for api_id, resource in by_id.items()]
        try:
            return by_id[find_entry(section[:-1], entries, term).id]
        except NotFound:
            return None


def _make_partial_project(name: str, entry: _ResourceSpec) -> ProjectSpec:
    """Return a partial project that holds only this resource."""
    match entry:
        case NetworkSpec():
            return ProjectSpec(name, networks=(entry,))
        case ConfigSpec():
            return ProjectSpec(name, configs=(entry,))
        case SecretSpec():
            return ProjectSpec(name, secrets=(entry,))


def _get_project_resources(stored: StoredProject | None, project: str) -> ProjectResources:
    return ProjectResources.from_spec(stored.spec if stored else ProjectSpec(project))


async def _remove_kept_secret(client: Client, project: str, key: str) -> None:
    """Delete a secret of a removed stack."""
    # A scheduler of wire version 20 keeps none.
    with contextlib.suppress(NotFound, Unimplemented):
        await client.remove_kept_secret(project, key)


def _check_object_version(target: Route, revision: int) -> None:
    """Refuse a change of something that has changed since it was read."""
    if target.get_object_version() != revision:
        raise RevisionConflict(_OUT_OF_SEQUENCE_MESSAGE)


def _is_scaling_enough(service: Service, newest: ServiceSpec, wanted: ServiceSpec) -> bool:
    """Return whether an update is carried out by setting the number of replicas.

    After a rollback, an apply is better: it supersedes the failed revision. But it takes over that
    revision's restart counter, and would replace healthy tasks if theirs is lower.
    """
    current = service.record.spec
    is_replicated = current.mode.kind is ServiceModeKind.REPLICATED
    if not is_replicated or wanted != current.scaled(wanted.mode.replicas):
        return False
    return current.task.force != newest.task.force if is_rolled_back(service) else wanted != current
