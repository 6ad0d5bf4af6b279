"""Sets up two tenants, and calls every RPC as one of them."""

from __future__ import annotations

from contextlib import asynccontextmanager
from dataclasses import replace

from dray.access.authority import CertificateAuthority
from dray.access.identity import IdentityKind
from dray.clock import SystemClock
from dray.images import project_image_name
from dray.model import (
    Event,
    EventKind,
    EventLevel,
    Fault,
    FaultKind,
    IngressRoute,
    ServiceExtensions,
    ServiceMode,
    ServiceModeKind,
)
from dray.scheduler.planning import reasons
from dray.tls import client_channel
from dray.views import Orphan, Role, StorageAnswer, StoredImage, StoredVolume, User
from tests.contract.client.raw_calls import RPCS, build_request, send_request
from tests.contract.client.rig import cluster, events, project_of, running, with_nodes
from tests.contract.client.task_callers import shown_by
from tests.support.builders import a_service, a_slot, a_task, node_id, task_id

PROJECTS = ("shop", "bank")  # each has a tenant "NAME-team", and its name in all that it owns
IMAGES = tuple(project_image_name(name, f"{name}:1") for name in PROJECTS)
TASK_NUMBERS = {"bank": 2, "shop": 1}
PAIRS = [PROJECTS, PROJECTS[::-1]]


def build_project(name):
    """Return a project with a route and a job."""
    routed = ServiceExtensions(ingress=(IngressRoute(f"{name}.test", 80),))
    return project_of(
        a_service(image=f"{name}:1", dray=routed),
        a_service("job", image=f"{name}:1", mode=ServiceMode(ServiceModeKind.REPLICATED_JOB, 1)),
        name=name,
    )


async def report_node_state(made):
    """Let n1 run, store and complain about something of each project."""
    tasks = [a_task(number, a_slot(project=name)) for name, number in TASK_NUMBERS.items()]
    await made.assign({1: tasks})
    made.report(*map(running, tasks))
    faults = tuple(
        Fault(
            FaultKind.NETWORK_BROKEN,
            1.0,
            f"{own}/web is not published here: {other}/web has it",
            (f"{own}/web",),
        )
        for own, other in PAIRS
    )
    node = replace(made.observed.nodes[node_id(1)], faults=faults)
    made.observed = replace(made.observed, nodes={node_id(1): node})
    made.lead(
        orphans={node_id(1): tuple(Orphan(task_id(9), a_slot(project=name)) for name in PROJECTS)},
        problems=tuple(f"project {name} cannot be planned" for name in PROJECTS),
        planning_notes={
            f"{own}/job": (reasons.UpdatePaused(f"{other}/web has its address"),)
            for own, other in PAIRS
        },
    )
    made.first.relays.scripts[node_id(1)] = [
        StorageAnswer(
            (StoredImage("sha256:1", (*IMAGES, "shop:1")), StoredImage("sha256:2", ("host:1",))),
            tuple(StoredVolume(f"{name}_data", project=name) for name in (*PROJECTS, "")),
        )
    ]


@asynccontextmanager
async def two_tenants():
    """Give a cluster of two schedulers, and a function that returns a user's credentials."""
    authority = CertificateAuthority.new(SystemClock().unix_s())

    def log_in(name):
        return shown_by(authority, IdentityKind.USER, name)

    async with cluster(2, authority=authority) as made:
        await with_nodes(made, 1)
        for name in PROJECTS:
            async with made.client(made.first, tls=log_in("root")) as root:
                await root.set_user(User(f"{name}-team", Role.TENANT, (f"{name}*",)))
            async with made.client(made.first, tls=log_in(f"{name}-team")) as tenant:
                await tenant.apply_project(build_project(name))
        subjects = [
            *((EventKind.TASK, f"{name}/web.1") for name in PROJECTS),
            *((EventKind.CLUSTER, f"certificate {name}.test") for name in PROJECTS),
            (EventKind.CLUSTER, "cluster"),
        ]
        stored = (
            Event(number, 1.0, kind, EventLevel.INFO, subject, f"{subject} changed")
            for number, (kind, subject) in enumerate(subjects, 1)
        )
        await made.write(events(*stored))
        await report_node_state(made)
        yield made, log_in


async def call_all(scheduler, tls, methods=RPCS, **values):
    """Make every call with the same names in its request; return the results by RPC."""
    async with client_channel(scheduler.address, tls) as channel:
        return {
            method: await send_request(channel, RPCS[method], build_request(method, **values))
            for method in methods
        }
