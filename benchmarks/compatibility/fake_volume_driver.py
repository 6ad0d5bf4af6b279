"""Volume drivers of Docker whose volumes are folders that all hosts of the lab share.

They stand in for the drivers of clouds and file servers, which every node of a Swarm has: they
answer the engines before these start containers, and a volume follows its task.
"""

from __future__ import annotations

import contextlib
import json
import shutil
import socketserver
import threading
from collections.abc import Iterator, Sequence
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any, Final

from tests.lab import Host

__all__ = ["serving"]

# Engines look there for the addresses of drivers that they do not run themselves.
SPEC: Final = 'path="/etc/docker/plugins/$1.spec"; mkdir -p "${path%/*}"; echo "$2" >"$path"'


class _Server(socketserver.ThreadingUnixStreamServer):
    """One driver."""

    daemon_threads = True

    def __init__(self, socket: Path, outside: Path, inside: Path) -> None:
        """Listen; volumes are folders of `outside`, which hosts see as `inside`."""
        outside.mkdir(parents=True)
        self._outside = outside
        self._inside = inside
        super().__init__(str(socket), _Handler)

    def answer(self, call: str, name: str) -> dict[str, Any]:
        """Do what one call of the engine asks for."""
        match call:
            case "/Plugin.Activate":
                return {"Implements": ["VolumeDriver"]}
            case "/VolumeDriver.Capabilities":
                return {"Capabilities": {"Scope": "global"}}
            case "/VolumeDriver.List":
                return {"Volumes": [self._volume(each.name) for each in self._outside.iterdir()]}
            case "/VolumeDriver.Create":
                (self._outside / name).mkdir(exist_ok=True)
            case "/VolumeDriver.Remove":
                shutil.rmtree(self._outside / name, ignore_errors=True)
            case _ if not (self._outside / name).is_dir():
                return {"Err": f"no such volume: {name}"}
            case "/VolumeDriver.Get":
                return {"Volume": self._volume(name)}
        return self._volume(name)

    def _volume(self, name: str) -> dict[str, str]:
        return {"Name": name, "Mountpoint": str(self._inside / name)}


class _Handler(BaseHTTPRequestHandler):
    """Reads calls and writes answers."""

    def do_POST(self) -> None:
        """Answer one call."""
        assert isinstance(self.server, _Server)
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        asked = json.loads(body or b"{}")
        answer = json.dumps(self.server.answer(self.path, asked.get("Name") or "")).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/vnd.docker.plugins.v1.1+json")
        self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)

    def address_string(self) -> str:
        """Return who asks: a Unix socket has no address."""
        return "engine"

    def log_message(self, format: str, *args: object) -> None:
        """Say nothing."""


@contextlib.contextmanager
def serving(
    names: Sequence[str], hosts: Sequence[Host], sockets: Path, outside: Path, inside: Path
) -> Iterator[None]:
    """Give hosts volume drivers, also when they boot again.

    Args:
        names: The drivers' names.
        hosts: Where engines find them.
        sockets: A folder that the hosts see as this process does.
        outside: The folder of all volumes.
        inside: Where hosts see it.
    """
    servers = []
    try:
        for number, name in enumerate(names):
            socket = sockets / f"driver{number}.sock"
            server = _Server(socket, outside / str(number), inside / str(number))
            servers.append(server)
            threading.Thread(target=server.serve_forever, daemon=True).start()
            for host in hosts:
                host.exec(["sh", "-c", SPEC, "sh", name, f"unix://{socket}"])
        yield
    finally:
        for server in servers:
            server.shutdown()
            server.server_close()
            Path(str(server.server_address)).unlink(missing_ok=True)
