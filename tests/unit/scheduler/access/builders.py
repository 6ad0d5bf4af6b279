"""Builds callers and services for the tests of the tenant policy."""

from __future__ import annotations

from dataclasses import replace

from dray.model import Mount, MountKind, ProjectSpec, Security
from dray.names import RequestId
from dray.scheduler.commands.core import projects
from dray.scheduler.commands.core.draft import WriteContext
from dray.views import Role, User
from tests.support.builders import a_container, a_service, a_snapshot, an_id

ANN = User("ann", Role.TENANT, ("shop*",))
EMPTY = replace(a_snapshot(), users={"ann": ANN, "root": User("root", Role.ADMIN)})
BY_ANN, BY_ROOT = (WriteContext(RequestId(an_id(1)), 5.0, user=name) for name in EMPTY.users)
PRIVILEGED = Security(privileged=True)


def build_service(name="web", **fields):
    """Return a service with these fields of its container."""
    return a_service(name, container=replace(a_container(), **fields))


def build_bind(source, **fields):
    """Return a service with one bind mount."""
    return build_service(mounts=(Mount(MountKind.BIND, source, "/a", **fields),))


def apply(snapshot, call, *services, contents=(), **entries):
    """Return the store after an apply that keeps the other services."""
    request = projects.ApplyRequest(ProjectSpec("shop", services, **entries), contents)
    return projects.apply_project(snapshot, request, call).snapshot_after
