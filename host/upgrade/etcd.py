"""Restarts this manager's etcd with another bundled version."""

from __future__ import annotations

import asyncio
import json
import ssl
from collections.abc import Awaitable, Callable
from typing import Final

from dray.addresses import HostPort
from dray.clock import Clock
from dray.cluster.ports import STORE_PORT
from dray.cluster.upgrade_rules import parse_release
from dray.errors import DrayError, FailedPrecondition
from dray.host.core.etcd_versions import to_minor_version
from dray.host.layout import HostLayout
from dray.host.store.program import read_recorded_etcd_minor, record_etcd_minor
from dray.host.store.settings import LOOPBACK
from dray.host.supervision.services import ServiceManager
from dray.host.upgrade.switch import StepFailed
from dray.utils.http_client import HttpError, connect, send_request
from dray.utils.polling import poll

CLUSTER_VERSION_TIMEOUT_S: Final = 60.0  # etcd's leader checks the members' versions every 4 s
START_TIMEOUT_S: Final = 120.0
SPAWN_TIMEOUT_S: Final = 5.0  # `dray daemon` confirms a restart before the process exists
REQUEST_TIMEOUT_S: Final = 2.0
VERSION_TIMEOUT_S: Final = 6.0  # for the connection, the handshake and the response
POLL_INTERVAL_S: Final = 0.5
_RESPONSE_BYTES_MAX: Final = 65_536


class LocalEtcd:
    """Probes this host's etcd member."""

    def __init__(self, layout: HostLayout) -> None:
        """Use the host's certificate for etcd."""
        self._files = layout.etcd_tls_files

    async def is_healthy(self) -> bool:
        """Return whether it serves a linearizable read.

        Never use /health: etcd 3.4 writes a v2 request to the Raft log for it, and 3.6 panics when
        it replays one.
        """
        from dray.scheduler.store.etcd import EtcdStore

        try:
            tls = await asyncio.to_thread(self._files.read)
            store = EtcdStore([HostPort(LOOPBACK, STORE_PORT)], tls)
            try:
                await asyncio.wait_for(store.get("health"), REQUEST_TIMEOUT_S)
            finally:
                await store.close()
        except DrayError, TimeoutError:  # any failure counts as unhealthy
            return False
        return True

    async def read_version(self, field: str) -> str:
        """Return its "etcdserver" or "etcdcluster" version; empty if it does not respond."""
        try:
            tls = await asyncio.to_thread(self._create_tls_context)
            headers = [("Host", f"{LOOPBACK}:{STORE_PORT}")]
            async with (
                asyncio.timeout(VERSION_TIMEOUT_S),
                connect((LOOPBACK, STORE_PORT), tls) as transport,
            ):
                response = await send_request(transport, "GET", "/version", headers)
                return str(json.loads(await response.read(_RESPONSE_BYTES_MAX))[field])
        except OSError, HttpError, ValueError, LookupError, TypeError:
            # The version is then unknown.
            return ""

    def _create_tls_context(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False  # etcd's CA signs only members
        context.load_verify_locations(self._files.ca)
        context.load_cert_chain(self._files.cert, self._files.key)
        return context


async def upgrade_etcd(
    layout: HostLayout, version: str, etcd: LocalEtcd, services: ServiceManager, clock: Clock
) -> None:
    """Restart etcd with a version of the current release, and wait until it is healthy.

    Raises:
        DrayError: It has failed; the version before runs again if it can.
    """

    async def may_step() -> bool:
        major, minor, *_ = parse_release(version)
        return parse_release(await etcd.read_version("etcdcluster"))[:2] >= (major, minor - 1)

    async def wait_until(condition: Callable[[], Awaitable[bool]], timeout_s: float) -> bool:
        async for waited_s in poll(clock, POLL_INTERVAL_S, timeout_s):
            if await condition():
                return True
            if waited_s > SPAWN_TIMEOUT_S and await services.describe_failure("etcd"):
                break
        return False

    async def restart(minor: str) -> bool:
        await asyncio.to_thread(record_etcd_minor, layout, minor)
        await services.restart("etcd")
        return await wait_until(etcd.is_healthy, START_TIMEOUT_S)

    if not await wait_until(may_step, CLUSTER_VERSION_TIMEOUT_S):
        cluster = await etcd.read_version("etcdcluster") or "unknown"
        raise FailedPrecondition(f"etcd {version} cannot follow the cluster version {cluster}")
    previous = await asyncio.to_thread(read_recorded_etcd_minor, layout)
    if await restart(minor := to_minor_version(version)):
        if (running := await etcd.read_version("etcdserver")) not in (version, ""):
            raise FailedPrecondition(f"etcd has restarted with {running} instead of {version}")
        return
    log_tail = await services.describe_failure("etcd")
    if previous != minor:
        if await restart(previous):
            raise StepFailed(f"etcd {version} did not become healthy, so it went back", log_tail)
        await restart(minor)  # the cluster version has risen, and the older one refuses the data
    raise StepFailed(f"etcd {version} did not become healthy in time", log_tail)
