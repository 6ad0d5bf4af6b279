"""Runs the production node daemon with the tests' fake container runtime in place of Docker.

python -m benchmarks.scheduler.fleet.node_with_fake_runtime DIRECTORY FLAG…
"""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

from benchmarks.scheduler.fleet.container_counts import IMAGES, Census
from dray.machine.tools import run_tool
from dray.names import DOCKER_NETWORK
from dray.node import __main__ as node_main
from dray.node import server
from dray.node.daemon import node as components
from dray.node.features.containers import feature as containers
from dray.node.network import peer_paths
from dray.node.network.core.observed import DockerNetwork
from dray.node.network.linux import container_sockets
from dray.node.network.peer_paths import probe_peer_mtus
from tests.support.fakes.engine import FakeEngine
from tests.support.fakes.runtime import FakeRuntime

REAL_ADDRESS_PREFIX = "10.77.1."


class CountingEngine(FakeEngine):
    """Keeps a census. All containers share one process, whose usage the daemon measures."""

    def __init__(self, census: Census, pid: int) -> None:
        super().__init__(time.time, images=IMAGES)
        self.networks.add(DOCKER_NETWORK)
        self._census = census
        self._pid = pid

    def start(self, container):
        """Start a container, and count it."""
        refused = super().start(container)
        if refused is None:
            container.pid = self._pid
            self._census.record_start(container.request.spec.image.reference)
        return refused

    def _end(self, container, *arguments, **options):
        if container.is_running:
            self._census.record_stop(container.request.spec.image.reference)
        super()._end(container, *arguments, **options)


class BridgeNetworks:
    """Replaces `DockerNetworkClient`: creates the bridge that the engine would create."""

    def __init__(self, socket_path: Path, failures: object) -> None:
        self._network: DockerNetwork | None = None

    async def inspect_network(self) -> DockerNetwork | None:
        """Return the network, once it was created."""
        return self._network

    async def supports_nat_unprotected(self) -> bool:
        """Return False, like an engine before Docker 28."""
        return False

    async def create(self, network: DockerNetwork) -> None:
        """Create the bridge."""
        prefix_length = network.subnet.partition("/")[2]
        lines = (
            f"link add {network.bridge} mtu {network.mtu} up type bridge",
            f"addr add {network.gateway}/{prefix_length} dev {network.bridge}",
        )
        await asyncio.to_thread(run_tool, "ip", "-batch", "-", text="\n".join(lines))
        self._network = network

    async def list_veth_indexes(self) -> frozenset[int]:
        """Return nothing: the containers have no interfaces."""
        return frozenset()

    async def close(self) -> None:
        """Do nothing."""


async def probe_real_peers(config, peers, tunnel_mtu: int):
    """Ping through the tunnel, but not the simulated nodes: they have none."""
    real = [peer for peer in peers if peer.address.startswith(REAL_ADDRESS_PREFIX)]
    return await probe_peer_mtus(config, real, tunnel_mtu)


@contextlib.contextmanager
def replace_docker(engine: FakeEngine) -> Iterator[None]:
    """Replace the parts of the daemon that need real containers or real peers."""
    runtime = FakeRuntime(engine)
    runtime.host_paths = mock.AsyncMock()  # it mounts nothing
    with (
        mock.patch.object(server, "PoolRuntime", return_value=runtime),
        mock.patch.object(components, "DockerNetworkClient", BridgeNetworks),
        mock.patch.object(containers, "name_containers", lambda _: asyncio.Event().wait()),  # noqa: PT008
        # The containers have no sockets, and each read would walk the whole kernel's TCP table.
        mock.patch.object(container_sockets, "_read_tcp_tables", lambda pid: []),  # noqa: PT008
        mock.patch.object(peer_paths, "probe_peer_mtus", probe_real_peers),
    ):
        yield


def main(directory: Path, flags: list[str]) -> None:
    """Run the daemon until it is killed."""
    census, run_server = Census(), server.Server.run
    process = subprocess.Popen(["unshare", "--net", "sleep", "infinity"])
    engine = CountingEngine(census, process.pid)

    async def run_with_census(daemon: server.Server) -> None:
        def read_digest() -> int:
            core = daemon._node and daemon._node.gossip._core
            return core.digest if core else 0

        await asyncio.gather(run_server(daemon), census.keep_written(directory, read_digest))

    with replace_docker(engine), mock.patch.object(server.Server, "run", run_with_census):
        node_main.main("run", flags)


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
