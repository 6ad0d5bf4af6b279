"""A run with its caller's spec obeys the rules of a deployment, and changes no service."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.errors import AlreadyExists, InvalidRequest, PermissionDenied, ResourceExhausted
from dray.model import Mount, MountKind, PublishedPort
from dray.scheduler.commands.core.runs import run_service
from dray.views import Quota, RunOptions
from tests.support.builders import a_key
from tests.unit.scheduler.access.builders import (
    ANN,
    BY_ANN,
    BY_ROOT,
    EMPTY,
    PRIVILEGED,
    apply,
    build_bind,
    build_service,
)


def publish(port):
    """Return a service with a published port."""
    return replace(build_service(), ports=(PublishedPort(80, port),))


@pytest.mark.parametrize(
    ("options", "error"),
    [
        (RunOptions(spec=build_service(security=PRIVILEGED)), PermissionDenied),
        (RunOptions(spec=build_bind("/etc")), PermissionDenied),
        (RunOptions(spec=publish(22), with_ports=True), PermissionDenied),
        (RunOptions(labels=(("com.docker.stack.namespace", "bank"),)), PermissionDenied),
        (RunOptions(with_ports=True), AlreadyExists),
        (RunOptions(spec=build_service("other")), InvalidRequest),
        (
            RunOptions(spec=build_service(mounts=(Mount(MountKind.VOLUME, "bank_db", "/a"),))),
            InvalidRequest,
        ),
    ],
)
def test_a_run_with_options_that_a_deployment_forbids_is_refused(options, error):
    """The deployed service is harmless, so only the options can be the cause."""
    store = apply(EMPTY, BY_ANN, publish(8080))
    with pytest.raises(error):
        run_service(store, "shop", "web", options, BY_ANN)


def test_a_run_without_a_service_counts_towards_the_quota():
    """The first one fits."""
    store = apply(EMPTY, BY_ANN)
    store = replace(store, users={**store.users, "ann": replace(ANN, quota=Quota(replicas=1))})
    options = RunOptions(spec=build_service())
    store = run_service(store, "shop", "web", options, BY_ANN).snapshot_after
    assert list(store.services) == [a_key("web-run-1")]
    with pytest.raises(ResourceExhausted):
        run_service(store, "shop", "web", options, BY_ANN)


def test_a_tenants_run_of_an_admins_service_is_restricted_to_project_images():
    """Otherwise it could name an image that another project has pulled."""
    store = apply(EMPTY, BY_ROOT, build_service())
    image = replace(build_service().task.container.image, reference="bank:1")
    options = RunOptions(spec=build_service(image=image), attach=True)
    services = run_service(store, "shop", "web", options, BY_ANN).snapshot_after.services
    assert services[a_key()] == store.services[a_key()]
    assert services[a_key("web-run-1")].has_project_image
    assert services[a_key("web-run-1")].spec_entry.is_attached
