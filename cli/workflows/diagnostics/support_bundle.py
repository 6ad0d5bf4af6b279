"""Collects the parts of a support bundle, and packs them. The daemons decide what they contain."""

from __future__ import annotations

import asyncio
import io
import json
import os
import platform
import tarfile
import zlib
from typing import Any, Final
from urllib.parse import quote

from dray import __version__
from dray.cli.base.connection import open_client
from dray.cli.base.context import Context
from dray.client import Client
from dray.cluster.support import LOG_BYTES_MAX, redact_text
from dray.daemon.own_logs import DAEMONS, pack_daemon_logs
from dray.errors import DrayError, PermissionDenied
from dray.host.layout import HostLayout

LAYOUT: Final = HostLayout()
_PARALLEL_NODES_MAX: Final = 8
_WORKER_BYTES_MAX: Final = 64 * 1024**2  # of one daemon's logs on all workers together
_RESPONSE_BYTES_MAX: Final = 32 * 1024**2  # once decompressed
_REPORT_PARTS: Final = ("status", "nodes", "problems", "events")


class SupportBundle:
    """The files collected so far, and why the other parts are missing."""

    def __init__(self) -> None:
        self.files: dict[str, bytes] = {}
        self.missing: dict[str, str] = {}

    def add_json(self, name: str, value: object) -> None:
        """Add a JSON file."""
        self.files[f"{name}.json"] = f"{json.dumps(value, indent=2)}\n".encode()

    def add_logs(self, directory: str, compressed: bytes, bytes_max: int) -> None:
        """Add one host's logs. A node chooses neither the names of files nor their size."""
        try:
            response = _decode(compressed)
            for name in DAEMONS:
                path = f"{directory}/{name}.log"
                if name in response["logs"]:
                    self.files[path] = str(response["logs"][name]).encode()[-bytes_max:]
                if name in response["missing"]:
                    self.missing[path] = redact_text(str(response["missing"][name]))
        except zlib.error, ValueError, LookupError, TypeError, RecursionError:
            self.missing[directory] = "the node's response is malformed"

    def pack(self, directory: str, now_unix_s: float) -> bytes:
        """Return a compressed tar archive of the files and a summary."""
        summary = {
            "created_unix_s": now_unix_s,
            "client_version": __version__,
            "client_python": platform.python_version(),
            "client_platform": f"{platform.system()} {platform.release()} {platform.machine()}",
            "is_complete": not self.missing,
            "missing": {part: redact_text(reason) for part, reason in self.missing.items()},
        }
        self.add_json("summary", summary)
        output = io.BytesIO()
        with tarfile.open(fileobj=output, mode="w:gz", compresslevel=6) as archive:
            for name, content in sorted(self.files.items()):
                entry = tarfile.TarInfo(f"{directory}/{name}")
                entry.size, entry.mode, entry.mtime = len(content), 0o600, int(now_unix_s)
                archive.addfile(entry, io.BytesIO(content))
        return output.getvalue()


def collect_bundle(context: Context, timeout_s: float) -> SupportBundle:
    """Collect what the cluster provides in time; if that is not all, also this host's logs.

    Raises:
        DrayError: This host's logs are not readable, and there is no cluster or it refuses.
    """
    bundle = SupportBundle()
    has_local_logs = os.access(LAYOUT.node_data_directory, os.R_OK)

    async def collect() -> None:
        async with asyncio.timeout(timeout_s), open_client(context) as client:
            await _collect_from_cluster(client, bundle)

    try:
        asyncio.run(collect())
    except TimeoutError:
        if not bundle.files:
            bundle.missing["cluster state"] = f"no response within {timeout_s:g} s"
    except DrayError as error:
        is_refused = isinstance(error, PermissionDenied) or not context.settings.has_cluster()
        if is_refused and not has_local_logs:
            raise
        bundle.missing["cluster state"] = error.message
    if bundle.missing and has_local_logs:
        logs = pack_daemon_logs(LAYOUT.log_directory, LOG_BYTES_MAX)
        bundle.add_logs("local-logs", logs, LOG_BYTES_MAX)
    return bundle


async def _collect_from_cluster(client: Client, bundle: SupportBundle) -> None:
    reply = await client.get_support_report()
    report = _decode(reply.compressed)
    for part in _REPORT_PARTS:
        bundle.add_json(part, report[part])
    if not reply.header.is_observed:
        bundle.missing["logs"] = "there is no leader to ask the nodes"
        return
    nodes = sorted(report["nodes"], key=lambda node: not node["is_manager"])
    slots = asyncio.Semaphore(_PARALLEL_NODES_MAX)

    async def fetch_logs(node: dict[str, Any]) -> None:
        is_hidden = "<" in node["name"]  # it looks like a key
        directory = f"logs/{quote(node['node_id' if is_hidden else 'name'], safe='')}"
        share_bytes = min(LOG_BYTES_MAX, _WORKER_BYTES_MAX // len(nodes))
        bytes_max = LOG_BYTES_MAX if node["is_manager"] else share_bytes
        bundle.missing[directory] = "no response within --timeout"
        try:
            async with slots:
                logs = await client.get_daemon_logs(node["node_id"], bytes_max)
        except DrayError as error:
            bundle.missing[directory] = error.message
        else:
            del bundle.missing[directory]
            bundle.add_logs(directory, logs.compressed, bytes_max)

    bundle.missing["logs"] = "not all nodes responded within --timeout"
    await asyncio.gather(*map(fetch_logs, nodes))
    del bundle.missing["logs"]


def _decode(compressed: bytes) -> Any:
    gzip_reader = zlib.decompressobj(16 + zlib.MAX_WBITS)
    return json.loads(gzip_reader.decompress(compressed, _RESPONSE_BYTES_MAX))
