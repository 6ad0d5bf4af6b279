"""Serves the Docker API with the credentials of different callers."""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from dray.access.authority import CertificateAuthority, generate_private_key, private_key_to_pem
from dray.access.files import write_certificate
from dray.access.identity import SCHEDULER_TLS_SERVER_NAME, Identity, IdentityKind
from dray.cli.base.settings import CliSettings
from dray.cli.workflows.access.saved_context import save_login_context
from dray.client import Client
from dray.clock import SystemClock
from dray.contexts.store import ContextStore
from dray.model import ConfigSpec, NetworkSpec, SecretSpec
from dray.tls import Tls, TlsFiles
from dray.views import Role, User
from tests.contract.client.rig import Cluster, cluster, project_of, with_nodes
from tests.contract.client.task_callers import service, shown_by
from tests.contract.docker_api.in_process_server import serving
from tests.support.builders import CLUSTER_ID, a_service, a_slot, a_task, node_id, task_id
from tests.support.fakes.recording_engine import EngineDouble


async def logged_in(
    made: Cluster, authority: CertificateAuthority, user: User, home: Path
) -> tuple[CliSettings, Tls]:
    """Let somebody log in on a machine of their own; return the settings that a command has."""
    key = generate_private_key()
    identity = Identity(IdentityKind.USER, user.name)
    certificate = authority.issue_certificate(key.public_key(), identity, SystemClock().unix_s())
    tls = Tls(certificate, private_key_to_pem(key), authority.pem, SCHEDULER_TLS_SERVER_NAME)

    def save() -> CliSettings:
        contexts = ContextStore(home / ".config/dray")
        hosts = [made.first.address]
        save_login_context(contexts, hosts, tls, user=user.name, known=user, cluster_id=CLUSTER_ID)
        return CliSettings.load({}, {"HOME": str(home)})

    return await asyncio.to_thread(save), tls


# The columns of the table: a role, its project, and the service of a task that the user deployed.
CALLERS = {
    "admin": (Role.ADMIN, "", ""),
    "operator": (Role.OPERATOR, "", ""),
    "viewer": (Role.VIEWER, "", ""),
    "deployer": (Role.DEPLOYER, "shop", ""),
    "other deployer": (Role.DEPLOYER, "blog", ""),
    "tenant": (Role.TENANT, "shop", ""),
    "other tenant": (Role.TENANT, "blog", ""),
    "admin's task": (Role.ADMIN, "", "all"),
    "admin's :ro task": (Role.ADMIN, "", "ask"),
    "deployer's task": (Role.DEPLOYER, "shop", "all"),
    "deployer's :ro task": (Role.DEPLOYER, "shop", "ask"),
    "tenant's task": (Role.TENANT, "shop", "all"),
    "tenant's :ro task": (Role.TENANT, "shop", "ask"),
    "other tenant's task": (Role.TENANT, "blog", "all"),
}
OBJECTS = {
    "nodes": "n2",
    "services": "shop_web",
    "tasks": task_id(2),
    "networks": "shop_back",
    "secrets": "shop_key",
    "configs": "shop_page",
}
SHOP = replace(
    project_of(a_service("web"), a_service("db")),
    networks=(NetworkSpec("back", "shop_back"),),
    secrets=(SecretSpec("key", "shop_key", content=b"sesame"),),
    configs=(ConfigSpec("page", "shop_page", content=b"welcome"),),
)


@dataclass
class Scene:
    """A socket that the user kim, or a task of hers, calls."""

    made: Cluster
    admin: Client
    engine: EngineDouble
    path: str

    async def build_request(self, route: str) -> tuple[str, bytes]:
        """Return the request line and the body of a valid call of a route."""
        method, path = route.split()
        kind = path.split("/")[1]
        name = OBJECTS.get(kind, "x1")
        body: dict[str, object] = {
            "Name": name if "{}" in path else "shop_new",
            "Labels": {"com.docker.stack.namespace": "shop", "changed": "yes"},
        }
        version = (await self.admin.get_project("shop")).project.revision if "upd" in path else 0
        if kind == "nodes":
            version = (await self.admin.list_nodes()).nodes[-1].revision
            body = {"Role": "worker", "Availability": "drain"}
        elif kind == "services":
            version, body["TaskTemplate"] = 1, {"ContainerSpec": {"Image": "web:2"}}
        elif kind == "networks":
            body["Driver"] = "overlay"
        else:
            body["Data"] = "bmV3"
        query = f"version={version}&stdout=1&force=1&until=1"
        line = f"{method} /v1.47{path.format(name)}?{query} HTTP/1.1"
        return line, json.dumps(body).encode() if method == "POST" else b""

    async def call(self, route: str) -> tuple[str, bytes]:
        """Return the outcome of a route in the table's notation, and the response."""
        line, body = await self.build_request(route)
        head = f"{line}\r\nHost: x\r\nConnection: close\r\nContent-Length: {len(body)}\r\n"
        seen = len(self.engine.heads)
        reader, writer = await asyncio.open_unix_connection(self.path)
        writer.write(f"{head}Accept: table\r\n\r\n".encode() + body)
        response = await reader.readline()
        writer.write_eof()
        response += await reader.read()
        writer.close()
        if any(b"table" in head for head in self.engine.heads[seen:]):
            return "E", response
        status = int(response.split()[1])
        symbols = {403: "-", 404: "?", 501: "U"}
        return "+" if status < 300 else symbols.get(status, response.decode()), response


@asynccontextmanager
async def serve_caller(
    caller: str, listener: socket.socket, engine: EngineDouble, home: Path
) -> AsyncIterator[Scene]:
    """Serve the Docker API of a cluster with a CA, for one of `CALLERS`."""
    role, project, mounting = CALLERS[caller]
    user = User("kim", role, (project,) if project else ())
    authority = CertificateAuthority.new(SystemClock().unix_s())
    async with (
        cluster(authority=authority) as made,
        made.client(tls=shown_by(authority, IdentityKind.USER, "root")) as admin,
    ):
        await with_nodes(made, 2)
        await admin.apply_project(SHOP)
        # She becomes a tenant afterwards, so that the socket needs no exception from the policy.
        await admin.set_user(replace(user, role=Role.DEPLOYER) if project else user)
        settings, tls = await logged_in(made, authority, user, home)
        tasks = [a_task(2, a_slot(1, "web"))]
        if mounting:
            part = project_of(service(mounting), name=project or "shop")
            async with made.client(tls=tls) as client:
                await client.apply_project(part, is_partial=True)
            tasks.insert(0, a_task(1, replace(a_slot(1, mounting), project=part.name)))
            files = TlsFiles(home / "cert", home / "key", home / "ca")
            node = shown_by(authority, IdentityKind.NODE, node_id(1))
            await asyncio.to_thread(write_certificate, files, node)
            settings = CliSettings(
                hosts=settings.hosts, tls_cert=files.cert, tls_key=files.key, tls_ca=files.ca
            )
        await admin.set_user(user)
        await made.assign({1: tasks})
        async with serving(
            listener,
            engine,
            settings=settings,
            is_read_only=mounting == "ask",
            for_task=task_id(1) if mounting else None,
        ) as path:
            yield Scene(made, admin, engine, path)
