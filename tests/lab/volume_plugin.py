"""Serves a Docker volume plugin, whose volumes are directories of this machine."""

from __future__ import annotations

import contextlib
import json
import socketserver
import threading
from collections.abc import Iterator, Sequence
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

from tests.lab.host import Host


@contextlib.contextmanager
def serve_volume_plugin(hosts: Sequence[Host], driver: str, scope: str) -> Iterator[Path]:
    """Give some hosts a driver with the same volumes; yield the directory that has them.

    Args:
        scope: "global" or "local", which is what the driver tells Docker.
    """
    root = hosts[0].lab.directory / f"{driver}-{hosts[0].name}"
    root.mkdir()
    socket = f"{root}.sock"

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            request = json.loads(self.rfile.read(int(self.headers["Content-Length"] or 0)) or "{}")
            body = json.dumps(_respond(root, scope, self.path, (request or {}).get("Name", "")))
            self.send_response(200)
            self.end_headers()
            self.wfile.write(body.encode())

        def log_message(self, *_: object) -> None:
            pass

    for host in hosts:
        spec = host.outside_path(f"/etc/docker/plugins/{driver}.spec")
        spec.parent.mkdir(parents=True, exist_ok=True)
        spec.write_text(f"unix://{socket}")
    with socketserver.ThreadingUnixStreamServer(socket, Handler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield root
        finally:
            server.shutdown()
            thread.join()


def _respond(root: Path, scope: str, method: str, name: str) -> dict[str, Any]:
    directory = root / name
    match method.removeprefix("/VolumeDriver."):
        case "/Plugin.Activate":
            return {"Implements": ["VolumeDriver"]}
        case "Capabilities":
            return {"Capabilities": {"Scope": scope}}
        case "List":
            return {"Volumes": [{"Name": path.name} for path in root.iterdir()]}
        case "Create":
            directory.mkdir(exist_ok=True)
        case "Get" if not directory.exists():
            return {"Err": "no such volume"}
    return {"Mountpoint": str(directory), "Volume": {"Name": name, "Mountpoint": str(directory)}}
