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
    containers on the hosts use, and so reach them. Above the limit, the projects with the most
    networks lose their last ones, so that no project can displace the others.
    """
    tenants = [user for user in snapshot.users.values() if user.role is Role.TENANT]
    networks: dict[str, ProjectNetwork] = {}
    ranks: dict[str, int] = {}  # a network's earliest position in any project
    for project, record in sorted(snapshot.projects.items(), key=lambda item: item[0]):
        for rank, spec in enumerate(() if record.is_removing else record.spec.networks):
            if not spec.name.startswith(f"{project}_") and any(
                may_change(tenant, project) for tenant in tenants
            ):
                continue
            ranks[spec.name] = min(rank, ranks.get(spec.name, rank))
            if spec.external:
                networks.setdefault(spec.name, ProjectNetwork(spec.name, spec.internal))
            else:
                networks[spec.name] = ProjectNetwork(spec.name, spec.internal, project, spec.key)
    kept = sorted(networks, key=ranks.__getitem__)[:NETWORKS_MAX]
    return tuple(networks[name] for name in sorted(kept))
