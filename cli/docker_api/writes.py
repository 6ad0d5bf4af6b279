"""Carries out the calls that change the cluster, as the person who runs the command."""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final, TypeAlias

from dray.cli.docker_api.cluster import Cluster
from dray.cli.docker_api.core.answers.cluster_objects import StoredProject
from dray.cli.docker_api.core.changes import (
    config_of,
    credentials,
    network_of,
    node_change,
    place_of,
    secret_of,
)
from dray.cli.docker_api.core.entries import Entry, find
from dray.cli.docker_api.core.names import (
    NO_STACK,
    ProjectNames,
    known_names,
    service_id,
    service_name,
)
from dray.cli.docker_api.core.requests import json_of, part, text, whole
from dray.cli.docker_api.core.routes import Target
from dray.cli.docker_api.core.values import object_id
from dray.cli.docker_api.core.wanted import WantedService, changed_service, new_service
from dray.cli.docker_api.reads import Reads
from dray.cli.docker_api.replies import Answer, Reply, json_reply
from dray.client import Client, Write
from dray.clock import Clock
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
    ServiceRecord,
)
from dray.names import check_project_name, check_service_name

__all__ = ["Writes"]

_PARTIAL_SINCE: Final = 4  # `wire_minor` from which on a part of a project can be changed
_TRIES_MAX: Final = 10  # of a change that others come before
_REMOVAL_S: Final = 30.0  # a stack that is deployed again waits so long for its former self
_LOOK_AGAIN_S: Final = 0.25
_REMOVED_MAX: Final = 10_000
_OUT_OF_SEQUENCE: Final = "update out of sequence"  # by these words programs know to try again
_Entry: TypeAlias = NetworkSpec | ConfigSpec | SecretSpec
_SECTIONS: Final = {NetworkSpec: "networks", ConfigSpec: "configs", SecretSpec: "secrets"}


@dataclass(frozen=True, slots=True)
class _Found:
    """Something that a project has made, and the project."""

    entry: _Entry
    stored: StoredProject


class Writes:
    """The calls that change something."""

    def __init__(self, cluster: Cluster, reads: Reads, clock: Clock) -> None:
        """Write to the cluster; `reads` finds what is named."""
        self._cluster = cluster
        self._reads = reads
        self._clock = clock
        self._removed: dict[str, None] = {}  # ids of what went with its stack

    # --- services ---

    async def create_service(self, target: Target, body: bytes, auth: str) -> Answer:
        """Make a service."""
        asked = json_of(body)
        asked["Name"] = name = text(asked, "Name") or f"service-{secrets.token_hex(4)}"
        place = place_of(asked)
        check_project_name(place.project)
        check_service_name(place.key)
        async with self._cluster.client() as client:
            for _ in range(_TRIES_MAX):
                stored = await self._project(client, place.project)
                with contextlib.suppress(NotFound):
                    await client.get_service(place.project, place.key)
                    raise AlreadyExists(f"service {name} already exists")
                names = _names_of(stored, place.project)
                wanted = new_service(place.key, asked, names, await self._known(client))
                if await self._applied(client, stored, wanted, auth):
                    own_id = service_id(place.project, place.key)
                    return json_reply({"ID": own_id, "Warnings": _warnings(wanted)}, 201)
        raise RevisionConflict(_OUT_OF_SEQUENCE)

    async def update_service(self, target: Target, body: bytes, auth: str) -> Answer:
        """Change a service, or put back what it was before."""
        asked = json_of(body)
        async with self._cluster.client() as client:
            for _ in range(_TRIES_MAX):
                record = (await self._reads.find_service(client, target.name)).record
                _check_version(target, record.revision)
                project, service = record.project, record.spec.name
                if target.value("rollback"):
                    write = Write(if_revision=record.revision)
                    await client.revert_service(project, service, write=write)
                    return json_reply({"Warnings": None})
                if text(asked, "Name") not in ("", service_name(project, service)):
                    raise InvalidRequest("renaming services is not supported")
                stored = await self._project(client, project)
                newest = (await client.get_service(project, service)).service
                if newest is None or newest.record.revision != record.revision:
                    continue  # it was changed between the two
                names = _names_of(stored, project)
                known = await self._known(client)
                wanted = changed_service(record.spec, asked, names, known)
                force = whole(part(asked, "TaskTemplate"), "ForceUpdate") or 0
                is_forced = force != record.spec.task.force
                replicas = _only_scaled(record, wanted)
                if replicas is not None and not is_forced:
                    await client.scale_services(project, {service: replicas})
                    return json_reply({"Warnings": None})
                if await self._applied(client, stored, wanted, auth, is_forced=is_forced):
                    return json_reply({"Warnings": _warnings(wanted)})
        raise RevisionConflict(_OUT_OF_SEQUENCE)

    async def _applied(
        self,
        client: Client,
        stored: StoredProject | None,
        wanted: WantedService,
        auth: str,
        *,
        is_forced: bool = False,
    ) -> bool:
        """Apply a service; return whether nobody else changed its project meanwhile."""
        image = wanted.service.task.container.image.reference
        await self._check_schedulers(client)
        try:
            await client.apply_project(
                wanted.project,
                Write(if_revision=stored.project.revision if stored else 0),
                registry_credentials=credentials(auth, image),
                force_replace=is_forced,
                is_partial=True,
            )
        except RevisionConflict:
            return False
        return True

    async def remove_service(self, target: Target, _: bytes, __: str) -> Answer:
        """Remove a service; the last one of a stack takes the stack with it, but for its data."""
        async with self._cluster.client() as client:
            record = (await self._reads.find_service(client, target.name)).record
            beside = (await client.list_services(record.project)).services
            if record.project != NO_STACK and len(beside) == 1:
                await self._remove_project(client, record.project)
            elif record.spec.dray.run is not None:  # it goes when it is over
                await client.stop_run(record.project, record.spec.name)
            else:
                await self._remove(client, record.project, f"services.{record.spec.name}")
        return Reply(b"")

    # --- networks, secrets and configs ---

    async def create_network(self, target: Target, body: bytes, _: str) -> Answer:
        """Make a network that all machines share; another one is the engine's to make."""
        asked = json_of(body)
        if asked.get("Driver") != "overlay" and asked.get("Scope") != "swarm":
            return None
        project, network = network_of(asked)
        await self._make(project, network)
        return json_reply({"Id": object_id("network", network.name), "Warning": ""}, 201)

    async def remove_network(self, target: Target, _: bytes, __: str) -> Answer:
        """Remove a network of the cluster; another one is the engine's."""
        is_ours = await self._reads.find_network(target.name) or target.name in self._removed
        return await self._remove_entry(target.name, NetworkSpec) if is_ours else None

    async def connect_network(self, target: Target, _: bytes, __: str) -> Answer:
        """Refuse to attach a container of this machine to a network of the cluster."""
        if await self._reads.find_network(target.name) is None:
            return None
        raise Unimplemented("only services can be attached to networks of the cluster")

    async def create_secret(self, target: Target, body: bytes, _: str) -> Answer:
        """Make a secret."""
        project, secret = secret_of(json_of(body))
        await self._make(project, secret)
        return json_reply({"ID": object_id("secret", secret.name)}, 201)

    async def update_secret(self, target: Target, body: bytes, _: str) -> Answer:
        """Change a secret; services that use it get the new one."""
        return await self._update(target, secret_of(json_of(body))[1])

    async def remove_secret(self, target: Target, _: bytes, __: str) -> Answer:
        """Remove a secret."""
        return await self._remove_entry(target.name, SecretSpec)

    async def create_config(self, target: Target, body: bytes, _: str) -> Answer:
        """Make a config."""
        project, config = config_of(json_of(body))
        await self._make(project, config)
        return json_reply({"ID": object_id("config", config.name)}, 201)

    async def update_config(self, target: Target, body: bytes, _: str) -> Answer:
        """Change a config; services that use it get the new one."""
        return await self._update(target, config_of(json_of(body))[1])

    async def remove_config(self, target: Target, _: bytes, __: str) -> Answer:
        """Remove a config."""
        return await self._remove_entry(target.name, ConfigSpec)

    async def _make(self, project: str, entry: _Entry) -> None:
        check_project_name(project)
        section = _SECTIONS[type(entry)]
        async with self._cluster.client() as client:
            await self._project(client, project)
            if await self._found(client, entry.name, type(entry)) is not None:
                raise AlreadyExists(f"{section[:-1]} {entry.name} already exists")
            await self._change(client, _project_with(project, entry))

    async def _update(self, target: Target, entry: ConfigSpec | SecretSpec) -> Answer:
        async with self._cluster.client() as client:
            found = await self._found(client, target.name, type(entry))
            if found is None:
                raise NotFound(f"{_SECTIONS[type(entry)][:-1]} {target.name} not found")
            _check_version(target, found.stored.project.revision)
            if not entry.content:
                raise Unimplemented(
                    "labels cannot be changed without the data", hint="send the data as well"
                )
            changed = replace(entry, key=found.entry.key, name=found.entry.name)
            await self._change(client, _project_with(found.stored.spec.name, changed))
        return Reply(b"")

    async def _remove_entry(self, term: str, kind: type[_Entry]) -> Answer:
        section = _SECTIONS[kind]
        async with self._cluster.client() as client:
            found = await self._found(client, term, kind)
            if found is None:
                if term in self._removed:
                    return Reply(b"", 204)
                raise NotFound(f"{section[:-1]} {term} not found")
            stored = found.stored
            project, path = stored.spec.name, f"{section}.{found.entry.key}"
            own = (stored.spec.networks, stored.spec.configs, stored.spec.secrets)
            has_more = sum(map(len, own)) > 1 or (await client.list_services(project)).services
            if stored.project.is_removing:
                pass  # it goes with its last task
            elif has_more:
                await self._remove(client, project, path)
            else:
                await client.remove_project(project)
        return Reply(b"", 204)

    # --- nodes ---

    async def update_node(self, target: Target, body: bytes, _: str) -> Answer:
        """Change a node's labels or availability."""
        asked = json_of(body)
        async with self._cluster.client() as client:
            node, role = await self._reads.find_node(client, target.name)
            _check_version(target, node.revision)
            change = node_change(node.record, role, asked)
            await client.update_node(
                node.record.node_id,
                Write(if_revision=node.revision),
                labels=change.labels,
                labels_removed=change.labels_removed,
                availability=change.availability,
            )
        self._reads.forget_nodes()
        return Reply(b"")

    async def remove_node(self, target: Target, _: bytes, __: str) -> Answer:
        """Remove a node for good."""
        async with self._cluster.client() as client:
            node, role = await self._reads.find_node(client, target.name)
            if role == "manager":
                raise FailedPrecondition(
                    f"node {node.record.name} is a manager, and cannot be removed from another "
                    "machine",
                    hint="run `dray leave` there; `dray node rm` removes one that is lost",
                )
            await client.remove_node(node.record.node_id, force=target.is_set("force"))
        self._reads.forget_nodes()
        return Reply(b"")

    # --- projects ---

    async def _change(self, client: Client, project: ProjectSpec, *removed: str) -> None:
        """Change a part of a project.

        Raises:
            Unimplemented: The cluster's schedulers are older and would take it for the whole.
        """
        await self._check_schedulers(client)
        await client.apply_project(project, is_partial=True, removed=removed)

    async def _check_schedulers(self, client: Client) -> None:
        if (await client.get_cluster_info()).wire_minor < _PARTIAL_SINCE:
            raise Unimplemented(
                "the cluster's schedulers are older than this command", hint="upgrade them first"
            )

    async def _remove(self, client: Client, project: str, path: str) -> None:
        await self._change(client, ProjectSpec(project), path)

    async def _remove_project(self, client: Client, project: str) -> None:
        """Remove a stack; who then removes its parts one by one is told that they are gone."""
        for stored in await self._cluster.projects(client):
            if stored.spec.name == project:
                for section in _SECTIONS.values():
                    for entry in getattr(stored.spec, section):
                        self._removed[object_id(section[:-1], entry.name)] = None
        while len(self._removed) > _REMOVED_MAX:
            del self._removed[next(iter(self._removed))]
        await client.remove_project(project)

    async def _project(self, client: Client, name: str) -> StoredProject | None:
        """Return a project, if there is one; wait for one that is being removed.

        Raises:
            FailedPrecondition: It is still there.
        """
        deadline_s = self._clock.monotonic_s() + _REMOVAL_S
        while True:
            projects = {each.spec.name: each for each in await self._cluster.projects(client)}
            found = projects.get(name)
            if found is None or not found.project.is_removing:
                return found
            if self._clock.monotonic_s() >= deadline_s:
                raise FailedPrecondition(f"stack {name} is still being removed", hint="try again")
            await self._clock.sleep(_LOOK_AGAIN_S)

    async def _known(self, client: Client) -> dict[str, dict[str, str]]:
        projects = await self._cluster.projects(client)
        return known_names(each.spec for each in projects if not each.project.is_removing)

    async def _found(self, client: Client, term: str, kind: type[_Entry]) -> _Found | None:
        """Return a network, secret or config by its id or name; None: there is none."""
        section = _SECTIONS[kind]
        found = {
            object_id(section[:-1], entry.name): _Found(entry, stored)
            for stored in await self._cluster.projects(client)
            for entry in getattr(stored.spec, section)
            if not entry.external
        }
        entries = [Entry(own_id, each.entry.name, {}) for own_id, each in found.items()]
        try:
            return found[find(section[:-1], entries, term).id]
        except NotFound:
            return None


def _project_with(name: str, entry: _Entry) -> ProjectSpec:
    """Return the part of a project that is this alone."""
    match entry:
        case NetworkSpec():
            return ProjectSpec(name, networks=(entry,))
        case ConfigSpec():
            return ProjectSpec(name, configs=(entry,))
        case SecretSpec():
            return ProjectSpec(name, secrets=(entry,))


def _names_of(stored: StoredProject | None, project: str) -> ProjectNames:
    return ProjectNames.of(stored.spec if stored else ProjectSpec(project))


def _check_version(target: Target, found: int) -> None:
    """Refuse a change of something that has changed since it was read."""
    if target.value("version") != str(found):
        raise RevisionConflict(_OUT_OF_SEQUENCE)


def _only_scaled(record: ServiceRecord, wanted: WantedService) -> int | None:
    """Return the new number of replicas if nothing else changes."""
    before, after = record.spec.mode, wanted.service.mode
    is_same = wanted.service == replace(record.spec, mode=after)
    is_number = after == replace(before, replicas=after.replicas) != before
    is_counted = before.kind is ServiceModeKind.REPLICATED
    return after.replicas if is_same and is_number and is_counted else None


def _warnings(wanted: WantedService) -> Sequence[str] | None:
    return wanted.warnings or None
