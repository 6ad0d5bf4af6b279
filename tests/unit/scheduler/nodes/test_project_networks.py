"""Which networks the nodes offer to plain containers."""

from __future__ import annotations

from dray.cluster.node_messages import ProjectNetwork
from dray.model import NetworkSpec, ProjectSpec
from dray.scheduler.nodes.core.project_networks import NETWORKS_MAX, list_project_networks
from dray.scheduler.store.core.records import ProjectRecord
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import Role, User


def list_networks(*records, users=()):
    """Return the networks of a cluster with these projects and users."""
    projects = {record.spec.name: record for record in records}
    snapshot = Snapshot(None, 1, projects=projects, users={user.name: user for user in users})
    return list_project_networks(snapshot)


def project(name, *networks, is_removing=False):
    """Return the record of a project."""
    return ProjectRecord(ProjectSpec(name, networks=networks), is_removing=is_removing)


def test_the_owner_decides_whether_a_shared_network_is_internal():
    """A project that is being removed has no networks."""
    external = NetworkSpec("shared", "data", external=True)
    assert list_networks(
        project("blog", external),
        project("db", NetworkSpec("default", "data", internal=True)),
        project("old", NetworkSpec("default", "old_default"), is_removing=True),
        project("shop", external),
    ) == (ProjectNetwork("data", True, "db", "default"),)


def test_a_tenant_cannot_take_a_name_on_the_hosts():
    """Containers that expect the host's own `proxy` would join the tenant's."""
    networks = (NetworkSpec("default", "team_default"), NetworkSpec("proxy", "proxy"))
    found = list_networks(project("team", *networks), users=[User("kim", Role.TENANT, ("team",))])
    assert [network.name for network in found] == ["team_default"]


def test_a_project_with_too_many_networks_displaces_no_other():
    """The nodes would remove the others' networks."""
    many = (NetworkSpec(f"n{number}", f"a_n{number}") for number in range(NETWORKS_MAX))
    found = list_networks(project("a", *many), project("z", NetworkSpec("default", "z_default")))
    assert (len(found), found[-1].name) == (NETWORKS_MAX, "z_default")
