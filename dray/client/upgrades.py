"""Implements the client's calls for upgrades of dray itself."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator, AsyncIterable, Sequence
from typing import Final

from dray import views
from dray.api.v1 import cluster_pb2
from dray.client.streams import StreamCalls
from dray.client.unary import DEFAULT_WRITE, UnaryCalls, Write
from dray.convert import from_proto, to_proto

DOWNLOAD_TIMEOUT_S: Final = 3_000.0  # including the wait for other nodes' downloads

_REBOOT_CHECKS_S: Final = 100.0  # every host is asked, and the outages are predicted


class UpgradeCalls(StreamCalls, UnaryCalls):
    """The upgrade calls of a client."""

    async def upload_bundle(
        self, bundle: views.UpgradeBundle, archive: AsyncIterable[bytes]
    ) -> views.UploadBundleResponse:
        """Store a bundle on one manager; the others copy it once an upgrade names it."""
        opened = cluster_pb2.UploadBundleOpen(bundle=to_proto(bundle, cluster_pb2.UpgradeBundle))
        reply = await self._send_archive("UploadBundle", opened, archive)
        return from_proto(reply, views.UploadBundleResponse)

    async def download_bundle(
        self, sha256: str = "", *, version: str = "", architecture: str = ""
    ) -> AsyncGenerator[bytes]:
        """Yield the current scheduler's bundle, or one of the latest upgrade, without retries."""
        request = cluster_pb2.DownloadBundleRequest(
            header=self.header(), sha256=sha256, version=version, architecture=architecture
        )
        replies = self.channels.stream(
            "DownloadBundle", request, cluster_pb2.DownloadBundleResponse, DOWNLOAD_TIMEOUT_S
        )
        async with contextlib.aclosing(replies):
            async for reply in replies:
                yield reply.archive

    async def start_upgrade(
        self,
        version: str = "",
        bundles: Sequence[views.UpgradeBundle] = (),
        write: Write = DEFAULT_WRITE,
        *,
        rollback: bool = False,
        timeout_s: float = 0.0,
    ) -> views.StartUpgradeResponse:
        """Start an upgrade to uploaded bundles, or a rollback, which needs none."""
        request = cluster_pb2.StartUpgradeRequest(
            version=version,
            bundles=[to_proto(bundle, cluster_pb2.UpgradeBundle) for bundle in bundles],
            rollback=rollback,
            timeout_s=timeout_s,
        )
        return await self._call_write(request, write, views.StartUpgradeResponse)

    async def get_upgrade(self) -> views.GetUpgradeResponse:
        """Return the latest upgrade, and how far each node is."""
        request = cluster_pb2.GetUpgradeRequest()
        return await self._call(request, views.GetUpgradeResponse)

    async def start_reboot(
        self, nodes: Sequence[str] = (), write: Write = DEFAULT_WRITE, *, timeout_s: float = 0.0
    ) -> views.StartRebootResponse:
        """Start to reboot hosts one at a time; a dry run returns the order and the outages.

        Args:
            nodes: Names or ids; empty: all nodes.
            timeout_s: How long each step may take; 0: 900 s.
        """
        request = cluster_pb2.StartRebootRequest(nodes=nodes, timeout_s=timeout_s)
        return await self._call_write(
            request, write, views.StartRebootResponse, extra_s=_REBOOT_CHECKS_S
        )

    async def update_reboot(
        self, write: Write = DEFAULT_WRITE, *, stop: bool
    ) -> views.UpdateRebootResponse:
        """Stop the latest rolling reboot, or resume it."""
        request = cluster_pb2.UpdateRebootRequest(stop=stop)
        return await self._call_write(request, write, views.UpdateRebootResponse)

    async def get_reboot(self) -> views.GetRebootResponse:
        """Return the latest rolling reboot."""
        return await self._call(cluster_pb2.GetRebootRequest(), views.GetRebootResponse)
