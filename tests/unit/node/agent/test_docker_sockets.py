"""A node gives containers the cluster's Docker socket if it serves one."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from dray.clock import SystemClock
from dray.cluster.docker_sockets import ALL_CALLS, QUESTIONS
from dray.errors import Unavailable
from dray.model import Confinement, Mount, MountKind
from dray.node.agent.agent import AgentDependencies
from dray.node.agent.tasks.docker_sockets import DockerSockets
from tests.support.builders import a_container
from tests.support.clusters.node_agent import Rig, a_task, an_entry
from tests.support.fakes.engine import FakeEngine
from tests.support.fakes.runtime import FakeRuntime

SOCKET = Mount(MountKind.BIND, "/var/run/docker.sock", "/docker.sock", read_only=True)
SPEC = replace(a_container(), mounts=(SOCKET,))


@pytest.fixture
def served(tmp_path: Path) -> Iterator[DockerSockets]:
    """Return the sockets of a machine that serves the cluster's API."""
    with ExitStack() as held:
        for name in ("engine", ALL_CALLS, QUESTIONS):
            listener = held.enter_context(socket.socket(socket.AF_UNIX))
            listener.bind(str(tmp_path / name))
        yield DockerSockets(tmp_path / "engine", tmp_path)


def test_the_cluster_socket_is_mounted_with_the_engine_sockets_file_mode(
    served: DockerSockets,
) -> None:
    """Programs that are not root have the group of the engine's socket."""
    served.engine_socket.chmod(0o660)
    (mount,) = served.rewrite_mounts(SPEC, SPEC.mounts) or ()
    assert mount == replace(SOCKET, source=str(served.api_socket_directory / QUESTIONS))
    assert Path(mount.source).stat().st_mode == served.engine_socket.stat().st_mode


def test_a_missing_engine_socket_raises_unavailable(served: DockerSockets) -> None:
    """Dockerd removes its socket before it ends containers, which are to start again."""
    served.engine_socket.unlink()
    with pytest.raises(Unavailable):
        served.rewrite_mounts(SPEC, SPEC.mounts)


def test_mounts_are_not_rewritten_if_a_cluster_socket_is_missing(served: DockerSockets) -> None:
    """Half of it is no service: somebody has typed `dray docker-api`."""
    (served.api_socket_directory / QUESTIONS).unlink()
    assert served.rewrite_mounts(SPEC, SPEC.mounts) is None
    assert served.rewrite_mounts(a_container(), ()) == ()


async def test_a_tenants_task_waits_instead_of_getting_the_engine_socket(
    tmp_path: Path, monkeypatch
) -> None:
    """It waits on a node that does not serve the cluster's API."""
    sockets = DockerSockets(tmp_path / "engine", tmp_path)
    monkeypatch.setattr(
        "tests.support.clusters.node_agent.AgentDependencies",
        partial(AgentDependencies, docker_sockets=sockets),
    )
    entry = an_entry(confinement=Confinement(), mounts=(SOCKET,))
    engine = FakeEngine(SystemClock().unix_s, images=(entry.template.container.image.reference,))
    node = await asyncio.to_thread(Rig, tmp_path / "n", lambda: FakeRuntime(engine))
    async with node.daemon():
        await node.assign(a_task(1), entries=(entry,))
        tasks = node.agent.tasks
        await node.until(lambda: any(state.reason for state in tasks.states.values()), "a reason")
        (state,) = tasks.states.values()
        assert "which a tenant's task needs" in state.reason
        assert not state.container_id
