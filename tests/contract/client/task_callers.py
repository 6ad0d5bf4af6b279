"""Deploys services whose tasks call the API through the Docker socket."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace

from dray.access.authority import CertificateAuthority, generate_private_key, private_key_to_pem
from dray.access.identity import SCHEDULER_TLS_SERVER_NAME, Identity, IdentityKind
from dray.clock import SystemClock
from dray.model import Mount, MountKind, ServiceSpec
from dray.tls import Tls
from dray.views import Role, User
from tests.contract.client.rig import Cluster, cluster, project_of, with_nodes
from tests.support.builders import a_container, a_service, a_slot, a_task, node_id, task_id

SOCKET = Mount(MountKind.BIND, "/var/run/docker.sock", "/var/run/docker.sock")
MOUNTS = {"all": (SOCKET,), "ask": (replace(SOCKET, read_only=True),), "none": ()}
TASKS = {name: task_id(number) for number, name in enumerate(MOUNTS, 1)}


def shown_by(authority: CertificateAuthority, kind: IdentityKind, name: str) -> Tls:
    """Return what somebody shows who has a certificate of the cluster."""
    key = generate_private_key()
    now_unix_s = SystemClock().unix_s()
    certificate = authority.issue_certificate(key.public_key(), Identity(kind, name), now_unix_s)
    return Tls(certificate, private_key_to_pem(key), authority.pem, SCHEDULER_TLS_SERVER_NAME)


def service(name: str) -> ServiceSpec:
    """Return a service with its mounts."""
    return a_service(name, container=replace(a_container(), mounts=MOUNTS[name]))


@asynccontextmanager
async def applied() -> AsyncIterator[tuple[Cluster, Tls, Tls]]:
    """Give a cluster in which dan's tasks run on n1, and what root and n1 show."""
    authority = CertificateAuthority.new(SystemClock().unix_s())
    async with cluster(2, authority=authority) as made:
        await with_nodes(made, 2)
        root = shown_by(authority, IdentityKind.USER, "root")
        async with made.client(tls=root) as client:
            await client.set_user(User("dan", Role.DEPLOYER, ("shop",)))
        async with made.client(tls=shown_by(authority, IdentityKind.USER, "dan")) as client:
            await client.apply_project(project_of(*map(service, MOUNTS)))
        await made.assign(
            {1: [a_task(number, a_slot(1, name)) for number, name in enumerate(MOUNTS, 1)]}
        )
        yield made, root, shown_by(authority, IdentityKind.NODE, node_id(1))
