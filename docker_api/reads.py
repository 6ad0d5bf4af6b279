"""Handles the Docker API endpoints that read cluster state."""

from __future__ import annotations

import asyncio
import base64
import contextlib
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from dray.client import Client
from dray.clock import Clock
from dray.cluster.revisions import choose_rollback_revision
from dray.docker_api.cluster import CachedCluster
from dray.docker_api.core.answers import cluster_info, cluster_objects
from dray.docker_api.core.answers.service_specs import service_spec_to_json
from dray.docker_api.core.answers.services import build_service_entries, is_rolled_back
from dray.docker_api.core.answers.tasks import (
    TaskRevisionContext,
    build_task_entry,
    with_unreachable_fallback,
)
from dray.docker_api.core.entries import Entry, filter_entries, find_entry, parse_filters
from dray.docker_api.core.names import ProjectResources
from dray.docker_api.core.routes import Route
from dray.docker_api.core.task_history import get_api_task_id, split_into_swarm_tasks
from dray.docker_api.core.values import Json
from dray.docker_api.gate import GuardedEngine
from dray.docker_api.wire import HandlerResult, Reply, json_reply
from dray.errors import (
    DeadlineExceeded,
    DrayError,
    NotFound,
    PermissionDenied,
    Unavailable,
)
from dray.model import ServiceKey
from dray.names import DOCKER_NETWORK, GUEST_DRIVER, TaskId, dns_label, is_id
from dray.templates.swarm import swarm_service_id, swarm_service_name
from dray.views import Node, Service, Task

# Services whose tasks are listed one by one; more: all tasks at once.
_PER_SERVICE_QUERIES_MAX: Final = 8
_NODE_CACHE_TTL_S: Final = 1.0  # Traefik asks for the node of each task, one after the other
_NETWORKS_TIMEOUT_S: Final = 5.0  # purely local clients wait no longer for the cluster
_FORWARDED_PING_HEADERS: Final = (
    "api-version",
    "builder-version",
    "docker-experimental",
    "ostype",
    "server",
)


class ReadHandlers:
    """The handlers of the read-only endpoints."""

    def __init__(self, cluster: CachedCluster, engine: GuardedEngine, clock: Clock) -> None:
        """Serve from the cluster and the local engine."""
        self._cluster = cluster
        self._engine = engine
        self._clock = clock
        self._node_cache: tuple[float, list[Entry]] = (-_NODE_CACHE_TTL_S, [])
        self._local_node_name = ""  # set by `/info`

    # --- system ---

    async def ping(self, _: Route) -> HandlerResult:
        """Report the API version, and present this host as a Swarm manager."""
        try:
            engine_headers = (await self._engine.request("GET", "/_ping")).headers
        except Unavailable:  # the cluster's part is served without a local engine
            engine_headers = {"api-version": cluster_info.FALLBACK_API_VERSION, "ostype": "linux"}
        headers = {
            name: engine_headers[name] for name in _FORWARDED_PING_HEADERS if name in engine_headers
        }
        headers |= {"Content-Type": "text/plain; charset=utf-8", "Swarm": "active/manager"}
        return Reply(b"OK", headers=headers | {"Cache-Control": "no-cache"})

    async def version(self, _: Route) -> HandlerResult:
        """Return the engine's versions, and dray's."""
        try:
            version = (await self._engine.request("GET", "/version")).json()
        except Unavailable:  # the cluster's part is served without a local engine
            version = cluster_info.VERSION_WITHOUT_ENGINE
        return json_reply(cluster_info.add_dray_component(version))

    async def info(self, target: Route) -> HandlerResult:
        """Return the engine's `/info`, with the cluster in its `Swarm` section."""
        try:
            reply = await self._engine.request("GET", target.uri)
        except Unavailable as error:
            info: Any = {"Warnings": [error.message]}
        else:
            if reply.status >= 400:
                return Reply(reply.body, reply.status)
            info = reply.json()
        try:
            # The local node, if there is one, is named after the engine's host.
            self._local_node_name = dns_label(info.get("Name", "").partition(".")[0])
            swarm = await self._fetch_swarm_info(self._local_node_name)
        except DrayError as error:
            swarm = cluster_info.build_unreachable_swarm_info(str(error))
        return json_reply(info | {"Swarm": swarm})

    async def _fetch_swarm_info(self, local_node_name: str) -> Json:
        async with self._cluster.client() as client:
            record = await self._cluster.get_cluster_record(client)
            status, listed = await asyncio.gather(client.get_status(), client.list_nodes())
        managers = cluster_objects.get_leadership_by_manager(status, listed.nodes)
        return cluster_info.build_swarm_info(record, listed.nodes, managers, local_node_name)

    async def inspect_swarm(self, _: Route) -> HandlerResult:
        """Return the cluster."""
        async with self._cluster.client() as client:
            return json_reply(
                cluster_info.build_swarm_inspect_response(
                    await self._cluster.get_cluster_record(client)
                )
            )

    # --- nodes ---

    async def list_nodes(self, target: Route) -> HandlerResult:
        """List nodes."""
        return _make_filtered_list_response("node", await self._fetch_node_entries(), target)

    async def inspect_node(self, target: Route) -> HandlerResult:
        """Return one node, from a cache that is at most `_NODE_CACHE_TTL_S` old."""
        read_s, entries = self._node_cache
        if self._clock.monotonic_s() - read_s >= _NODE_CACHE_TTL_S:
            entries = await self._fetch_node_entries()
        entry = find_entry("node", entries, target.object_name)
        # `/info` presents every node as a manager. Clients such as Portainer's agent then read the
        # node's `ManagerStatus`, and crash if it is missing.
        status: Json = {"ManagerStatus": {}} if entry.name == self._local_node_name else {}
        return json_reply(status | entry.json)

    def invalidate_node_cache(self) -> None:
        """Invalidate the node cache after a change."""
        self._node_cache = (-_NODE_CACHE_TTL_S, [])

    async def _fetch_node_entries(self) -> list[Entry]:
        async with self._cluster.client() as client:
            return (await self._fetch_nodes(client))[1]

    async def _fetch_nodes(self, client: Client) -> tuple[Sequence[Node], list[Entry]]:
        status, listed = await asyncio.gather(client.get_status(), client.list_nodes())
        managers = cluster_objects.get_leadership_by_manager(status, listed.nodes)
        entries = cluster_objects.build_node_entries(listed.nodes, managers)
        self._node_cache = (self._clock.monotonic_s(), entries)
        return listed.nodes, entries

    async def find_node(self, client: Client, term: str) -> tuple[Node, str]:
        """Return the node of an id or name, and its role.

        Raises:
            NotFound: There is none.
        """
        nodes, entries = await self._fetch_nodes(client)
        entry = find_entry("node", entries, term)
        role = entry.json["Spec"]["Role"]
        return next(node for node in nodes if node.record.node_id == entry.id), role

    # --- services ---

    async def list_services(self, target: Route) -> HandlerResult:
        """List services."""
        with_status = target.api_version >= (1, 41) and target.get_strict_query_flag("status")
        async with self._cluster.client() as client:
            if with_status:
                listed = await self._cluster.retry_until_observed(client.list_services)
            else:
                listed = await client.list_services()
            services = [
                await self._cluster.resolve_rollback(client, service) for service in listed.services
            ]
            entries = await self._build_service_entries(client, services, with_status=with_status)
        return _make_filtered_list_response("service", entries, target)

    async def inspect_service(self, target: Route) -> HandlerResult:
        """Return one service, with its previous spec."""
        async with self._cluster.client() as client:
            service = await self.find_service(client, target.object_name)
            service = await self._cluster.resolve_rollback(client, service)
            record = service.record
            (entry,) = await self._build_service_entries(client, [service])
            kept = (await client.list_revisions(record.project, record.spec.name)).revisions
            names = (await self._cluster.fetch_project_names(client))(record.project)
        # The one that a rollback returns to.
        before = choose_rollback_revision(
            [revision for revision in kept if revision.revision <= record.revision]
        )
        specs = {"Spec": record}
        if before is not None and not is_rolled_back(service):
            specs["PreviousSpec"] = before
        with_defaults = target.get_strict_query_flag("insertDefaults")
        api_specs = {
            name: service_spec_to_json(revision.spec, names, with_defaults=with_defaults)
            for name, revision in specs.items()
        }
        return json_reply(entry.json | api_specs)

    async def _build_service_entries(
        self, client: Client, found: Sequence[Service], *, with_status: bool = False
    ) -> list[Entry]:
        names = await self._cluster.fetch_project_names(client)
        record = await self._cluster.get_cluster_record(client)
        return build_service_entries(found, names, record, with_status=with_status)

    async def find_service(self, client: Client, term: str) -> Service:
        """Return the service of an id or name.

        Raises:
            NotFound: There is none.
        """
        by_id = {
            _get_service_id(service): service for service in (await client.list_services()).services
        }
        return by_id[find_entry("service", _build_lookup_entries(by_id), term).id]

    # --- tasks ---

    async def list_tasks(self, target: Route) -> HandlerResult:
        """List tasks, and slots that wait for one."""
        filters = dict(parse_filters(target.get_query_value("filters")))
        async with self._cluster.client() as client:
            by_id = {
                _get_service_id(service): service
                for service in (await client.list_services()).services
            }
            if terms := filters.get("service"):
                ids = frozenset(
                    find_entry("service", _build_lookup_entries(by_id), term).id for term in terms
                )
                filters["service"] = ids
                by_id = {api_id: by_id[api_id] for api_id in ids}
            if terms := filters.get("node"):
                listed = (await client.list_nodes()).nodes
                nodes = [Entry(node.record.node_id, node.record.name, {}) for node in listed]
                filters["node"] = frozenset(find_entry("node", nodes, term).id for term in terms)
            is_all = "service" not in filters or len(by_id) > _PER_SERVICE_QUERIES_MAX
            # Proxies poll for running tasks; spare them the history.
            with_history = "shutdown" in filters.get("desired-state", ("shutdown",))
            services = [] if is_all else list(by_id.values())
            tasks = await self._fetch_tasks(client, services, with_history=with_history)
            entries = await self._build_task_entries(client, by_id.values(), tasks)
        return json_reply([entry.json for entry in filter_entries("task", entries, filters)])

    async def _fetch_tasks(
        self, client: Client, services: Sequence[Service], *, with_history: bool = True
    ) -> list[Task]:
        """Return the Swarm tasks of the given services, or of all if none is given."""
        list_tasks = partial(client.list_tasks, with_ended=True, with_history=with_history)
        tasks: list[Task] = []
        for project, names in [
            (service.record.project, [service.record.spec.name]) for service in services
        ]:
            listing = partial(list_tasks, project, names)
            tasks += (await self._cluster.retry_until_observed(listing)).tasks
        if not services:
            tasks += (await self._cluster.retry_until_observed(list_tasks)).tasks
        return split_into_swarm_tasks(self._cluster.fill_in_last_reports(tasks))

    async def _build_task_entries(
        self, client: Client, found: Iterable[Service], tasks: Sequence[Task]
    ) -> list[Entry]:
        names = await self._cluster.fetch_project_names(client)
        cluster = await self._cluster.get_cluster_record(client)
        newest = {_get_service_key(candidate): candidate for candidate in found}
        contexts: dict[tuple[ServiceKey, int], TaskRevisionContext] = {}
        entries = []
        for task in with_unreachable_fallback(tasks):
            service, number = newest.get(task.slot.service_key), task.service_revision
            if service is None:  # removed meanwhile
                continue
            key = (task.slot.service_key, number)
            if key not in contexts:
                revision = await self._cluster.get_service_revision(client, service.record, number)
                in_effect = (await self._cluster.resolve_rollback(client, service)).record
                contexts[key] = TaskRevisionContext.build(
                    in_effect, revision, names(service.record.project), cluster
                )
            if task.is_replaced and number not in (0, contexts[key].task_revision.revision):
                continue  # its spec is no longer stored
            entries.append(build_task_entry(task, contexts[key]))
        return entries

    async def inspect_task(self, target: Route) -> HandlerResult:
        """Return one task."""
        async with self._cluster.client() as client:
            task, service = await self.find_task(client, target.object_name)
            (entry,) = await self._build_task_entries(client, [service], [task])
        return json_reply(entry.json)

    async def find_task(self, client: Client, term: str) -> tuple[Task, Service]:
        """Return the task of an id, and its service.

        Raises:
            NotFound: There is none.
        """
        if is_id(term):
            with contextlib.suppress(NotFound):  # it may be in the history
                get_task = partial(client.get_task, TaskId(term))
                task = (await self._cluster.retry_until_observed(get_task)).task
                assert task is not None
                service = (await client.get_service(task.slot.project, task.slot.service)).service
                assert service is not None
                return self._cluster.fill_in_last_reports([task])[0], service
        logged = self._cluster.get_log_source(term)
        services = [
            service
            for service in (await client.list_services()).services
            if logged is None or _get_service_key(service) == logged.slot.service_key
        ]
        tasks = await self._fetch_tasks(client, services if logged else [])
        entries = await self._build_task_entries(client, services, tasks)
        if logged is not None and services and all(entry.id != term for entry in entries):
            return logged, services[0]
        api_id = find_entry("task", entries, term).id
        task = next(task for task in tasks if get_api_task_id(task) == api_id)
        key = task.slot.service_key
        return task, next(service for service in services if _get_service_key(service) == key)

    # --- networks, secrets and configs ---

    async def list_networks(self, target: Route) -> HandlerResult:
        """List the cluster's networks, then this host's own."""
        filters = parse_filters(target.get_query_value("filters"))
        if "swarm" not in filters.get("scope", ("swarm",)):
            return None
        is_required = "local" not in filters.get("scope", ("local",))
        entries = await self._fetch_network_entries(is_required=is_required)
        names = {entry.json["Name"] for entry in entries}
        entries = filter_entries("network", entries, filters)
        networks = [entry.json for entry in entries]
        try:
            reply = await self._engine.request("GET", target.uri)
        except Unavailable:  # the cluster's part is served without a local engine
            return json_reply(networks)
        if reply.status >= 400:
            return Reply(reply.body, reply.status)
        # A network of the cluster has a twin in the engine, through which plain containers join.
        local = [
            network
            for network in reply.json()
            if network.get("Driver") != GUEST_DRIVER or network["Name"] not in names
        ]
        return json_reply(networks + local)

    async def inspect_network(self, target: Route) -> HandlerResult:
        """Return a network of the cluster; another one is the engine's."""
        scope = target.get_query_value("scope")
        is_verbose = target.get_strict_query_flag("verbose")
        if scope == "swarm" and target.object_name in cluster_objects.PREDEFINED_NETWORKS:
            return json_reply(cluster_objects.PREDEFINED_NETWORKS[target.object_name])
        entry = await self.find_network(target.object_name) if scope in ("", "swarm") else None
        if entry is not None:
            members = await self._fetch_network_members(entry.id, is_verbose=is_verbose)
            return json_reply(entry.json | members)
        return None if scope else await self._inspect_task_network(target)

    async def _fetch_network_members(self, network_id: str, *, is_verbose: bool) -> Json:
        """Return a network's local `Containers`, and its `Services` if verbose."""
        members: Json = {}
        async with self._cluster.client() as client:
            listed = (await client.list_services()).services
            resolved = [await self._cluster.resolve_rollback(client, service) for service in listed]
            attached = {
                entry.id: entry
                for entry in await self._build_service_entries(client, resolved)
                if cluster_objects.is_attached(entry, network_id)
            }
            if is_verbose:
                services = [service for service in listed if _get_service_id(service) in attached]
                tasks = await self._fetch_tasks(client, [])
                nodes = (await self._fetch_nodes(client))[1]
                members["Services"] = cluster_objects.build_network_services(
                    attached.values(),
                    await self._build_task_entries(client, services, tasks),
                    {node.id: node.json["Status"]["Addr"] for node in nodes},
                )
        with contextlib.suppress(Unavailable):  # a host without an engine has no containers
            reply = await self._engine.request("GET", "/containers/json")
            if reply.status < 400:
                containers = cluster_objects.build_network_containers(reply.json(), attached)
                members["Containers"] = containers
        return members

    async def _inspect_task_network(self, target: Route) -> HandlerResult:
        """Return the engine's task network with scope `swarm`; None for any other network.

        Some programs take the address that they advertise to peers from a network of that scope.
        """
        reply = await self._engine.request("GET", target.uri)
        if reply.status >= 400 or (network := reply.json()).get("Name") != DOCKER_NETWORK:
            return None
        return json_reply(network | {"Scope": "swarm"})

    async def find_network(self, term: str) -> Entry | None:
        """Return a network of the cluster by its id or name; None: it may be the engine's.

        Raises:
            NotFound: The cluster has none, and the caller has no access to the engine.
        """
        try:
            return find_entry("network", await self._fetch_network_entries(), term)
        except NotFound:
            if self._engine.is_hidden:
                raise
            return None

    async def _fetch_network_entries(self, *, is_required: bool = False) -> list[Entry]:
        """Return the cluster's networks; none if it is unavailable, so local ones still work.

        Raises:
            Unavailable: It is, and the caller wants no local ones, or has no access to them.
        """
        try:
            async with asyncio.timeout(_NETWORKS_TIMEOUT_S), self._cluster.client() as client:
                record = await self._cluster.get_cluster_record(client)
                projects = await self._cluster.fetch_projects(client)
                all_services = (await client.list_services()).services
        except (Unavailable, DeadlineExceeded, TimeoutError) as error:
            if is_required or self._engine.is_hidden:
                raise Unavailable(
                    "the cluster does not respond, so its networks are unknown"
                ) from error
            return []
        except DrayError:  # the caller lacks permission
            return []
        names = {stored.spec.name: ProjectResources.from_spec(stored.spec) for stored in projects}
        used = {
            names[service.record.project].get_network_name(network.network)
            for service in all_services
            if service.record.project in names
            for network in service.record.spec.task.networks
        }
        return cluster_objects.build_network_entries(projects, record, used)

    async def list_secrets(self, target: Route) -> HandlerResult:
        """List secrets."""
        return _make_filtered_list_response("secret", await self._fetch_secret_entries(), target)

    async def inspect_secret(self, target: Route) -> HandlerResult:
        """Return one secret, without its content."""
        return json_reply(
            find_entry("secret", await self._fetch_secret_entries(), target.object_name).json
        )

    async def _fetch_secret_entries(self) -> list[Entry]:
        async with self._cluster.client() as client:
            return cluster_objects.build_secret_entries(await self._cluster.fetch_projects(client))

    async def list_configs(self, target: Route) -> HandlerResult:
        """List configs, without their data."""
        async with self._cluster.client() as client:
            projects = await self._cluster.fetch_projects(client)
        return _make_filtered_list_response(
            "config", cluster_objects.build_config_entries(projects), target
        )

    async def inspect_config(self, target: Route) -> HandlerResult:
        """Return one config, with its data for those who may read it."""
        async with self._cluster.client() as client:
            projects = await self._cluster.fetch_projects(client)
            entry = find_entry(
                "config", cluster_objects.build_config_entries(projects), target.object_name
            )
            project, key = cluster_objects.locate_config(projects, entry.name)
            try:
                content = (await client.get_config(project, key)).content
            except PermissionDenied:  # a viewer
                return json_reply(entry.json)
        spec = entry.json["Spec"] | {"Data": base64.b64encode(content).decode()}
        return json_reply(entry.json | {"Spec": spec})


def _make_filtered_list_response(kind: str, entries: Iterable[Entry], target: Route) -> Reply:
    """Return the entries that the query's filters let through."""
    selected = filter_entries(kind, entries, parse_filters(target.get_query_value("filters")))
    return json_reply([entry.json for entry in selected])


def _get_service_key(service: Service) -> ServiceKey:
    return ServiceKey(service.record.project, service.record.spec.name)


def _get_service_id(service: Service) -> str:
    return swarm_service_id(service.record.project, service.record.spec.name)


def _build_lookup_entries(services: Mapping[str, Service]) -> list[Entry]:
    """Return entries with only id and name, for `find_entry`."""
    return [
        Entry(api_id, swarm_service_name(service.record.project, service.record.spec.name), {})
        for api_id, service in services.items()
    ]
