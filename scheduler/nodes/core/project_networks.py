"""Lists the networks that every node offers to plain containers."""

from __future__ import annotations

from typing import Final

from dray.cluster.node_messages import ProjectNetwork
from dray.scheduler.access.core.permissions import may_change
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import Role

NETWORKS_MAX: Final = 2_000


def list_project_networks(snapshot: Snapshot) -> tuple[ProjectNetwork, ...]:
    """Return the networks of all projects that are not being removed, by name.

    A tenant's is left out unless it is named after its project: the tenant could take a name that
    containers on the hosts use, and so reach them.
    """
    tenants = [user for user in snapshot.users.values() if user.role is Role.TENANT]
    networks: dict[str, ProjectNetwork] = {}
    for project, record in sorted(snapshot.projects.items(), key=lambda item: item[0]):
        for spec in () if record.is_removing else record.spec.networks:
            if not spec.name.startswith(f"{project}_") and any(
                may_change(tenant, project) for tenant in tenants
            ):
                continue
            if spec.external:
                networks.setdefault(spec.name, ProjectNetwork(spec.name, spec.internal))
            else:
                networks[spec.name] = ProjectNetwork(spec.name, spec.internal, project, spec.key)
    return tuple(networks[name] for name in sorted(networks)[:NETWORKS_MAX])
