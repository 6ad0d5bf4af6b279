"""Applies projects to an in-memory store as different callers."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.errors import PermissionDenied
from dray.model import (
    ConfigSpec,
    IngressRoute,
    NetworkAttachment,
    NetworkSpec,
    ProjectSpec,
    PublishedPort,
    SecretSpec,
    ServiceExtensions,
    VolumeSpec,
)
from dray.names import RequestId
from dray.scheduler.commands.core import projects
from dray.scheduler.commands.core.draft import WriteContext
from dray.scheduler.store.core.records import ProjectRecord, VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.views import Role, User
from tests.support.builders import a_node, a_record, a_service, a_snapshot, an_id, node_id
from tests.unit.dray.compose.loading import load_project

SECTIONS = {
    NetworkSpec: "networks", VolumeSpec: "volumes", ConfigSpec: "configs", SecretSpec: "secrets"
}  # fmt: skip
USERS = (
    User("root", Role.ADMIN),
    User("deployer", Role.DEPLOYER, ("shop",)),
    User("tenant", Role.TENANT, ("shop", "blog")),
    User("banker", Role.TENANT, ("bank", "shop_eu")),
    User("both", Role.TENANT, ("bank", "shop")),
)
HOST = "secure.example.test"


def call_as(user):
    """Return the context of a user's write."""
    return WriteContext(RequestId(an_id(1)), 5.0, user=user)


def route(path="", host=HOST, **options):
    """Return a route."""
    return IngressRoute(host, 80, path, **options)


def build_project(name, *parts, image="web:1"):
    """Return a project with these resources, and a service with the networks, routes and ports."""

    def select(kind):
        return tuple(part for part in parts if isinstance(part, kind))

    web = a_service(image=image, dray=ServiceExtensions(ingress=select(IngressRoute)))
    networks = tuple(NetworkAttachment(network.key) for network in select(NetworkSpec))
    web = replace(web, ports=select(PublishedPort), task=replace(web.task, networks=networks))
    return ProjectSpec(name, (web,), **{key: select(kind) for kind, key in SECTIONS.items()})


class Cluster:
    """A stored state that drafts are applied to."""

    def __init__(self):
        users = {user.name: user for user in USERS}
        self.snapshot = replace(a_snapshot(), users=users, nodes={node_id(1): a_node(1)})

    def draft(self, user, spec, **options):
        """Return the draft of an apply."""
        request = projects.ApplyRequest(spec, **options)
        return projects.apply_project(self.snapshot, request, call_as(user))

    def up(self, user, name, *parts, **options):
        """Deploy a project."""
        self.snapshot = self.draft(user, build_project(name, *parts, **options)).snapshot_after

    def refuse(self, user, name, *parts, error=PermissionDenied):
        """Return the text with which a project is refused."""
        with pytest.raises(error) as caught:
            self.up(user, name, *parts)
        return f"{caught.value.message} {caught.value.hint}"

    def down(self, name):
        """Remove a project."""
        old = self.snapshot
        self.snapshot = replace(
            old,
            projects={key: record for key, record in old.projects.items() if key != name},
            services={key: record for key, record in old.services.items() if key.project != name},
        )

    def list_owners(self, name):
        """Return the projects that a project borrows from."""
        return [borrowed.owner for borrowed in self.snapshot.projects[name].borrowed]


def load(volumes="data: {}", **services):
    """Return a project with these services."""
    lines = "".join(f"  {name}: {{{text}}}\n" for name, text in services.items())
    return load_project(f"services:\n{lines}volumes: {{{volumes}}}")


def store(volumes="data: {}", **services):
    """Return a store with a project that no rule has checked; shop_data has data."""
    spec = load(volumes, **services)
    return replace(
        a_snapshot(map(a_record, spec.services)),
        projects={"shop": ProjectRecord(replace(spec, services=()))},
        volume_pins={
            VolumeKey("shop", "shop_data"): VolumePin("shop", "shop_data", node_id(1), 0, True)
        },
    )
