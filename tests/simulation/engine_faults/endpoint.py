"""A Docker Engine's API on a Unix socket, which can fail one kind of request for one object."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import re
from dataclasses import dataclass
from datetime import UTC, datetime
from urllib.parse import parse_qsl, unquote

from dray.node.runtime.docker.core.routes import parse_route

NO_PID = 2**22 + 1  # above the kernel's limit, so that it names no process of this machine
NEVER = "0001-01-01T00:00:00Z"
MODES = ("500", "404", "malformed", "silent")
_STREAM = object()


@dataclass
class Fault:
    """What the engine does to the requests of one action that mention `word`."""

    action: str
    mode: str
    word: str
    hit_count: int = 0


def name_action(method, target):
    """Return the kind of a request, such as "GET container/json" or "POST exec/start"."""
    path = re.sub(r"^/v[\d.]+", "", target.partition("?")[0])
    if match := re.fullmatch(r"/(exec|distribution)/.+(/\w+)", path):
        return f"{method} {match[1]}{match[2]}"
    return parse_route(method, path).action


def _hash(text):
    return hashlib.sha256(text.encode()).hexdigest()


class Endpoint:
    """The engine. Containers run until they are killed; every image can be pulled."""

    def __init__(self, clock):
        self.containers, self.volumes, self.images, self.execs = {}, {}, {}, {}
        self.fault = None
        self.stale_entries = []  # listed with the stopped containers, although they are removed
        self._clock = clock
        self._followers = set()
        self._connections = set()

    @contextlib.asynccontextmanager
    async def serve(self, path):
        """Listen during the block."""
        async with await asyncio.start_unix_server(self._serve_connection, path):
            try:
                yield
            finally:
                for task in self._connections:
                    task.cancel()
                await asyncio.gather(*self._connections)

    def list_running(self, word):
        """Return the id and the start time of the running containers whose name has a word."""
        return [
            (item["Id"], item["State"]["StartedAt"])
            for item in self.containers.values()
            if item["State"]["Running"] and word in item["Name"]
        ]

    def end(self, container_id, exit_code=137):
        """Let a container exit."""
        container = self.containers[container_id]
        container["State"] |= {"Status": "exited", "Running": False, "Pid": 0}
        container["State"] |= {"ExitCode": exit_code, "FinishedAt": self._format_now()}
        self._publish("die", container)

    def drop_followers(self):
        """End the streams of events."""
        for writer in self._followers:
            writer.close()

    def add_image(self, name):
        """Store an image."""
        self.images[name] = {"Id": f"sha256:{_hash(name)}", "RepoTags": [name], "Config": {}}

    def _format_now(self):
        return f"{datetime.fromtimestamp(self._clock.unix_s(), UTC):%Y-%m-%dT%H:%M:%S.%f}000Z"

    def _publish(self, action, container):
        actor = {"ID": container["Id"], "Attributes": container["Config"]["Labels"]}
        line = json.dumps({"Type": "container", "Action": action, "Actor": actor}).encode()
        for writer in self._followers:
            writer.write(line + b"\n")

    async def _serve_connection(self, reader, writer):
        self._connections.add(task := asyncio.current_task())
        try:
            with contextlib.suppress(OSError, asyncio.IncompleteReadError, asyncio.CancelledError):
                await self._serve_request(reader, writer)
        finally:
            self._connections.discard(task)
            self._followers.discard(writer)
            writer.close()

    async def _serve_request(self, reader, writer):
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        method, target, _ = head.split(" ", 2)
        if length := re.search(r"Content-Length: (\d+)", head):
            content = await reader.readexactly(int(length[1]))
        else:
            content = await reader.readuntil(b"0\r\n\r\n") and b""
        path, _, query = re.sub(r"^/v[\d.]+", "", target).partition("?")
        action, query = name_action(method, path), dict(parse_qsl(query))
        subject = parse_route(method, path).subject
        name = unquote(subject.name if subject else path.split("/")[2])
        container = self._find_container(self.execs.get(name, name))
        words = f"{target} {content} {container and container['Name']}"
        fault = self.fault
        mode = fault.mode if fault and fault.action == action and fault.word in words else ""
        if mode:
            fault.hit_count += 1
        if mode == "silent":
            await reader.read()
            return
        if mode in ("500", "404"):
            status, body = int(mode), {"message": "open /var/lib/docker/x: bad message"}
        else:
            status, body = self._respond(action, name, container, query, content)
        if mode == "malformed":
            status, body = 200, ["unexpected"]
        writer.write(f"HTTP/1.1 {status} Status\r\nContent-Type: application/json\r\n\r\n".encode())
        if body is _STREAM:
            self._followers.add(writer)
            await reader.read()
        elif body is not None and method != "HEAD":
            writer.write(json.dumps(body).encode() + b"\n")

    def _find_container(self, reference):
        named = (item for item in self.containers.values() if item["Name"] == f"/{reference}")
        return self.containers.get(reference) or next(named, None)

    def _respond(self, action, name, container, query, content):
        body = json.loads(content or b"{}")
        kind = action.split()[1].split("/")[0]
        objects = {"volume": self.volumes, "image": self.images}.get(kind)
        if kind == "image":
            name = next((key for key, item in objects.items() if item["Id"] == name), name)
        if (kind == "container" and not container) or (objects is not None and name not in objects):
            return 404, {"message": f"No such {kind}: {name}"}
        match action:
            case "POST /containers/create":
                return self._create_container(query.get("name", ""), body)
            case "POST container/start":
                container["State"] |= {"Status": "running", "Running": True, "Pid": NO_PID}
                container["State"]["StartedAt"] = self._format_now()
                self._publish("start", container)
            case "POST container/kill" | "POST container/stop":
                if not container["State"]["Running"]:
                    return 409, {"message": "container is not running"}
                self.end(container["Id"])
            case "DELETE container":
                self._publish("destroy", self.containers.pop(container["Id"]))
            case "POST container/exec":
                self.execs[exec_id := _hash(f"exec {len(self.execs)}")] = container["Id"]
                return 201, {"Id": exec_id}
            case "POST /volumes/create":
                volume = {"Name": body["Name"], "Driver": "local", "Labels": body["Labels"]}
                volume |= {"Options": body["DriverOpts"], "Mountpoint": f"/none/{body['Name']}"}
                return 201, self.volumes.setdefault(body["Name"], volume)
            case "DELETE volume":
                del self.volumes[name]
            case "POST /images/create":
                self.add_image(
                    f"{query.get('fromImage') or query['repo']}:{query.get('tag', '')}".strip(":")
                )
                return 200, {"status": "Downloaded"}
            case _:
                return 200, self._describe(action, objects[name] if objects else container, query)
        return 204, None

    def _describe(self, action, subject, query):
        match action:
            case "GET container/json" | "GET volume" | "GET image/json":
                return subject
            case "GET /containers/json":
                return self._list_containers(query)
            case "GET /info":
                texts = {"ServerVersion": "28.0.0", "OSType": "linux", "Architecture": "x86_64"}
                texts |= {"DockerRootDir": "/none", "SystemTime": self._format_now()}
                return texts | {"LiveRestoreEnabled": True}
        return {
            "GET /version": {"ApiVersion": "1.48", "Version": "28.0.0"},
            "GET /events": None if "until" in query else _STREAM,  # it keeps no past ones
            "GET /volumes": {"Volumes": list(self.volumes.values())},
            "GET /images/json": list(self.images.values()),
            "GET /system/df": {},
            "GET container/stats": {},
            "GET /networks": [],
            "GET network": {"Id": "n", "Containers": {}},
            "GET exec/json": {"Running": False, "ExitCode": 0},
            "GET distribution/json": {"Descriptor": {"digest": f"sha256:{_hash('')}"}},
            "POST /images/load": {"stream": f"Loaded image ID: sha256:{_hash('blog:1')}"},
        }.get(action)

    def _create_container(self, name, body):
        if self._find_container(name):
            return 409, {"message": f'The container name "/{name}" is already in use'}
        container_id = _hash(f"{name} {self._clock.unix_s()} {len(self.containers)}")
        mounts = [
            {"Type": "volume", "Name": item["Source"], "Destination": item["Target"], "RW": True}
            for item in body["HostConfig"].get("Mounts") or ()
        ]
        self.containers[container_id] = {
            "Id": container_id,
            "Name": f"/{name or body['Image'] + container_id}",
            "Image": f"sha256:{_hash(body['Image'])}",
            "State": {"Status": "created", "Running": False, "ExitCode": 0, "StartedAt": NEVER},
            "Config": {"Labels": body.get("Labels") or {}, "Tty": False, "Image": body["Image"]},
            "HostConfig": {"LogConfig": {"Type": "local"}, **body["HostConfig"]},
            "NetworkSettings": {},
            "Mounts": [mount | {"Driver": "local"} for mount in mounts],
        }
        return 201, {"Id": container_id}

    def _list_containers(self, query):
        filters = json.loads(query.get("filters", "{}"))

        def is_listed(item):
            labels = item["Config"]["Labels"]
            texts = {*labels, *(f"{key}={value}" for key, value in labels.items())}
            has_id = item["Id"] in filters.get("id", [item["Id"]])
            is_shown = "all" in query or item["State"]["Running"]
            return has_id and is_shown and texts.issuperset(filters.get("label", ()))

        return [
            {"Id": item["Id"], "Names": [item["Name"]] if item["Name"] else []}
            | {"State": item["State"]["Status"], "Status": "", "Mounts": item["Mounts"]}
            | {"ImageID": item["Image"], "Labels": item["Config"]["Labels"]}
            for item in filter(is_listed, (*self.containers.values(), *self.stale_entries))
        ]
