"""One process serves a whole machine, on sockets that outlast it."""

from __future__ import annotations

import asyncio
import json
import socket
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

import pytest

from dray.access.authority import CertificateAuthority, generate_private_key, private_key_to_pem
from dray.access.files import write_certificate
from dray.access.identity import SCHEDULER_TLS_SERVER_NAME, Identity, IdentityKind
from dray.clock import SystemClock
from dray.docker_api.listening import listen_on_unix_socket
from dray.tls import Tls, TlsFiles
from dray.views import Role, User
from tests.contract.client.rig import Cluster, cluster, project_of, with_nodes
from tests.contract.docker_api.callers import logged_in
from tests.contract.docker_api.docker_cli import run_docker
from tests.support.builders import a_service, node_id
from tests.support.fakes.recording_engine import EngineDouble

SERVICES = ("service", "ls", "--format", "{{.Name}}")


def as_a_node(made: Cluster, authority: CertificateAuthority, engine: Path, folder: Path) -> Path:
    """Write the settings and the certificate of a node; return the file of the first."""
    key = generate_private_key()
    identity = Identity(IdentityKind.NODE, node_id(1))
    certificate = authority.issue_certificate(key.public_key(), identity, SystemClock().unix_s())
    files = TlsFiles(*(folder / name for name in ("cert.pem", "key.pem", "ca.pem")))
    write_certificate(
        files, Tls(certificate, private_key_to_pem(key), authority.pem, SCHEDULER_TLS_SERVER_NAME)
    )
    settings = {
        "scheduler": [str(made.first.address)],
        "name": "n1",
        "advertise": "127.0.0.1",
        "tls_cert": str(files.cert),
        "tls_key": str(files.key),
        "tls_ca": str(files.ca),
        "docker_host": f"unix://{engine}",
        "data_dir": str(folder / "node"),
    }
    file = folder / "node.toml"
    file.write_text("".join(f"{name} = {json.dumps(value)}\n" for name, value in settings.items()))
    return file


@asynccontextmanager
async def served(
    listeners: list[socket.socket], config: Path, home: Path, **variables: str
) -> AsyncIterator[None]:
    """Run the process that the machine's first caller starts, until the block ends."""
    numbers = [each.fileno() for each in listeners]
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", "dray.cli", "docker-api", "--config", str(config)),
        *("--listeners", ",".join(map(str, numbers))),
        pass_fds=numbers,
        env={"HOME": str(home), **variables},
    )
    try:
        yield
    finally:
        process.terminate()
        assert await process.wait() == 0


@pytest.fixture
def listeners(tmp_path: Path) -> Iterator[list[socket.socket]]:
    """Listen on both sockets of a machine."""
    with ExitStack() as held:
        yield [
            held.enter_context(listen_on_unix_socket(tmp_path / name)) for name in ("all", "ask")
        ]


@pytest.mark.slow
async def test_the_node_socket_acts_as_roots_logged_in_user_and_the_read_only_one_refuses(
    listeners: list[socket.socket], engine: EngineDouble, tmp_path: Path
) -> None:
    """Nobody at first: the machine's certificate opens nothing. Its containers are there anyway."""
    authority = CertificateAuthority.new(SystemClock().unix_s())
    every, asking = (each.getsockname() for each in listeners)
    async with cluster(authority=authority) as made, engine.serving():
        await with_nodes(made, 1)
        config = await asyncio.to_thread(as_a_node, made, authority, engine.path, tmp_path)
        async with served(listeners, config, tmp_path):
            code, _, err = await run_docker(every, tmp_path, *SERVICES)
            assert (code, "dray login" in err) == (1, True), err
            assert (await run_docker(every, tmp_path, "ps", "-q"))[0] == 0
            names = ("network", "ls", "--format", "{{.Name}}")
            assert (await run_docker(every, tmp_path, *names))[1] == "bridge\n"

            _, tls = await logged_in(made, authority, User("root", Role.ADMIN), tmp_path)
            async with made.client(tls=tls) as client:
                await client.apply_project(project_of(a_service("web")))
            assert (await run_docker(asking, tmp_path, *SERVICES))[1] == "shop_web\n"
        async with served(listeners, config, tmp_path):
            words = ("service", "scale", "-d", "shop_web=2")
            code, _, err = await run_docker(asking, tmp_path, *words)
            assert (code, "this socket is read-only" in err) == (1, True), err
            code, _, err = await run_docker(every, tmp_path, *words)
            assert code == 0, err


async def test_node_settings_can_come_from_environment_variables(
    listeners: list[socket.socket], engine: EngineDouble, tmp_path: Path
) -> None:
    """A cluster with an etcd of its own has no file for its nodes."""
    async with cluster() as made, engine.serving():
        made.lead()
        variables = {
            "DRAY_NODE_SCHEDULER": str(made.first.address),
            "DRAY_NODE_NAME": "n1",
            "DRAY_NODE_ADVERTISE": "127.0.0.1",
            "DRAY_NODE_INSECURE": "true",
            "DRAY_NODE_DOCKER_HOST": f"unix://{engine.path}",
            "DRAY_NODE_DATA_DIR": str(tmp_path / "node"),
        }
        async with made.client() as client:
            await client.apply_project(project_of(a_service("web")))
        async with served(listeners, tmp_path / "node.toml", tmp_path, **variables):
            assert (await run_docker(listeners[0].getsockname(), tmp_path, *SERVICES))[
                1
            ] == "shop_web\n"
