"""A tenant learns nothing about other projects from events, images and diagnostics."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.access.identity import Identity, IdentityKind
from dray.images import spare_image_name
from dray.model import (
    Confinement,
    EventKind,
    ImagePin,
    IngressRoute,
    ProjectSpec,
    ServiceExtensions,
)
from dray.scheduler.access.core.visibility import TenantScope, find_tenant_scope
from dray.scheduler.store.core.records import ProjectRecord
from dray.views import Role, User
from tests.support.builders import a_record, a_service, a_snapshot

TENANT = User("tina", Role.TENANT, ("shop",))


def build_record(project):
    """Return a service whose image and host are named after its project."""
    extensions = ServiceExtensions(ingress=(IngressRoute(f"{project}.test", 80),))
    return a_record(a_service(image=f"docker.io/{project}", dray=extensions), project=project)


STORE = replace(
    a_snapshot(map(build_record, ("shop", "bank"))),
    projects={name: ProjectRecord(ProjectSpec(name)) for name in ("shop", "bank")},
    users={"tina": TENANT, "dev": User("dev", Role.DEPLOYER, ("shop",))},
)


def test_only_tenants_get_a_visibility_scope_and_it_excludes_projectless_objects():
    """What belongs to no project is outside it, whatever its patterns are."""
    tina, dev, unknown = (
        find_tenant_scope(STORE, Identity(IdentityKind.USER, name).uri())
        for name in ("tina", "dev", "unknown")
    )
    assert (dev, unknown) == (None, None)
    assert tina.hosts == {"shop.test"}
    assert not TenantScope(replace(TENANT, projects=("*",)), STORE).has_project("")


@pytest.mark.parametrize(
    ("kind", "subject", "is_visible"),
    [
        (EventKind.PROJECT, "shop", True),
        (EventKind.TASK, "shop/web.1", True),
        (EventKind.TASK, "bank/shop", False),
        (EventKind.NODE, "shop", False),
        (EventKind.NODE, "shop.test", False),
        (EventKind.CLUSTER, "certificate shop.test", True),
        (EventKind.CLUSTER, "certificate bank.test", False),
    ],
)
def test_a_tenant_sees_the_events_of_its_projects_and_certificates(kind, subject, is_visible):
    """A node that has the name of one of them is not included."""
    assert TenantScope(TENANT, STORE).has_event(kind, subject) is is_visible


def test_services_of_other_projects_are_hidden_in_diagnostics():
    """Paths and image names that only look like a service stay."""
    hide = TenantScope(TENANT, STORE).hide_service_names
    assert hide("shop/web: bank/db.2 has port 80") == "shop/web: another project has port 80"
    for text in ("/srv/bank/db", "bank/db/data", "library/nginx"):
        assert hide(text) == text


def test_a_tenant_sees_only_the_images_of_its_services():
    """If nodes keep an image under the project's name, its public name is somebody else's."""
    assert TenantScope(TENANT, STORE).images == {"shop:latest", spare_image_name("shop", "shop")}
    record, digest = build_record("shop"), f"sha256:{'a' * 64}"
    record = replace(record, spec=replace(record.spec, image_pin=ImagePin(digest)))
    assert TenantScope(TENANT, a_snapshot([record])).images >= {"shop:latest", f"shop@{digest}"}
    record = replace(record, confinement=Confinement(has_project_image=True))
    assert TenantScope(TENANT, a_snapshot([record])).images == set(record.local_image_names)
