"""Decides which of the cluster's objects a tenant, or a node's login, may see."""

from __future__ import annotations

import re
from functools import cached_property
from typing import Final

from dray.access.identity import parse_user_name
from dray.images import full_name
from dray.model import EventKind, ServiceRecord
from dray.scheduler.access.core.permissions import may_see, sees_only_own_projects
from dray.scheduler.store.core.events import project_of_event
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import Role, User

_CERTIFICATE_SUBJECT_PREFIX: Final = "certificate "
# "shop/web" or "shop/web.2", but no part of a longer path.
_SERVICE_NAME_PATTERN: Final = re.compile(r"(?<![\w./-])([\w-]++)/[\w-]++(?:\.[\w-]++)*+(?!/)")
_HIDDEN_SERVICE: Final = "another project"


class TenantScope:
    """The part of the stored cluster state that belongs to one tenant."""

    def __init__(self, user: User, snapshot: Snapshot) -> None:
        self._user = user
        self._snapshot = snapshot

    @property
    def hides_images(self) -> bool:
        """Whether images are private; the holders of a node's login can list them with Docker."""
        return self._user.role is Role.TENANT

    def has_project(self, project: str) -> bool:
        """Return whether a project is the tenant's; an empty name is nobody's."""
        return bool(project) and may_see(self._user, project)

    def has_event(self, kind: EventKind, subject: str) -> bool:
        """Return whether an event is about one of the tenant's projects or certificates."""
        if project := project_of_event(kind, subject):
            return self.has_project(project)
        host = subject.removeprefix(_CERTIFICATE_SUBJECT_PREFIX)
        return host != subject and host in self.hosts

    def hide_service_names(self, text: str) -> str:
        """Replace other projects' services in a diagnostic, such as the holder of a port."""

        def replace(match: re.Match[str]) -> str:
            is_hidden = match[1] in self._snapshot.projects and not self.has_project(match[1])
            return _HIDDEN_SERVICE if is_hidden else match[0]

        return _SERVICE_NAME_PATTERN.sub(replace, text)

    @cached_property
    def hosts(self) -> frozenset[str]:
        """The host names of the tenant's routes."""
        routes = (route for record in self._services for route in record.spec.dray.ingress)
        return frozenset(host for route in routes for host in route.hosts)

    @cached_property
    def images(self) -> frozenset[str]:
        """The normalized names of the images of the tenant's services, by tag and by digest."""
        references: set[str] = set()
        for record in self._services:
            references.update(map(full_name, record.local_image_names))
            if not record.has_project_image:  # else naming an image would reveal its id
                references.add(full_name(record.spec.task.container.image.reference))
        return frozenset(references)

    @cached_property
    def _services(self) -> list[ServiceRecord]:
        services = self._snapshot.services.items()
        return [record for key, record in services if self.has_project(key.project)]


def find_tenant_scope(snapshot: Snapshot, caller_uri: str) -> TenantScope | None:
    """Return the scope of the caller in a request header; None if it sees all projects."""
    user = snapshot.users.get(parse_user_name(caller_uri))
    return TenantScope(user, snapshot) if user and sees_only_own_projects(user) else None
