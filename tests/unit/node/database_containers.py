"""A fake engine with containers that share database files."""

from __future__ import annotations

from datetime import UTC, datetime
from types import SimpleNamespace

from dray.clock import SystemClock
from dray.node.runtime.docker.core.setups import parse_setup
from dray.node.runtime.interface import ContainerMounts
from dray.node.volumes.inventory.inspector import DataInspector
from dray.views import StorageAnswer

DATA = "/var/lib/postgresql/data"
COMPOSED = {"com.docker.compose.project": "shop", "com.docker.compose.service": "db"}


def label_task(project="shop", service="db", task="other"):
    """Return the labels of a task's container."""
    return {"dray.project": project, "dray.service": service, "dray.task-id": task}


class Engine:
    """Has containers that mount one host directory each."""

    def __init__(self, directory):
        self.directory, self.setups, self.volumes = directory, {}, ()

    def add(self, name, *, is_running=True, **options):
        """Add a container, by default a PostgreSQL server."""
        config = {
            "Image": options.get("image", "postgres:17"),
            "Entrypoint": ["docker-entrypoint.sh"],
            "Cmd": options.get("command", "postgres").split(),
            "Env": options.get("env"),
            "Labels": options.get("labels"),
        }
        mount = {
            "Type": "bind",
            "Source": str(self.directory / options.get("source", "db")),
            "Destination": options.get("target", DATA),
            "RW": options.get("is_writable", True),
        }
        started = datetime.now(UTC).isoformat() if options.get("is_new") else "2020-01-01T00:00:00Z"
        state = {"Running": is_running, "StartedAt": started}
        details = {"Id": f"id-{name}", "Config": config, "Mounts": [mount], "State": state}
        self.setups[name] = parse_setup({"Name": f"/{name}", **details})
        if served := options.get("serves"):
            process = self.directory / "proc" / str(len(self.setups))
            process.mkdir()
            (process / "comm").write_text("postgres\n")
            (process / "cgroup").write_text(f"0::/docker/id-{name}\n")
            (process / "cwd").symlink_to(self.directory / served)

    def build_inspector(self):
        """Return an inspector that sees only these containers' processes."""
        return DataInspector(self, SystemClock(), str(self.directory / "proc"))

    async def list_storage(self, *, with_sizes):
        """Return the volumes."""
        return StorageAnswer(volumes=self.volumes)

    async def list_compose_containers(self, project):
        """Return the containers of a project; tasks may have Compose's labels too."""
        return [name for name, setup in self.setups.items() if setup.project == project]

    async def find_volume(self, name):
        """Return a local volume, if it exists."""
        is_known = any(volume.name == name for volume in self.volumes)
        return SimpleNamespace(driver="local", options=(), labels=()) if is_known else None

    async def find_volume_directory(self, name):
        """Return where a volume's files are."""
        return f"{self.directory}/engine/volumes/{name}/_data"

    async def read_setup(self, name):
        """Return a container."""
        return self.setups.get(name)

    async def list_mounts(self):
        """Return the mounts of all containers."""
        return [ContainerMounts(n, n, (s.spec.mounts[0].source,)) for n, s in self.setups.items()]

    async def info(self):
        """Return where volumes are."""
        return SimpleNamespace(data_root=str(self.directory / "engine"))


def build_engine(tmp_path):
    """Return an engine whose host has a database, a link to it, and a directory of uploads."""
    for path in ("db/PG_VERSION", "uploads/photo"):
        (tmp_path / path).parent.mkdir()
        (tmp_path / path).write_text("17")
    (tmp_path / "proc").mkdir()
    (tmp_path / "link").symlink_to("db")
    return Engine(tmp_path)


CUSTOM = {"image": "mine", "command": "/run.sh", "target": "/pg"}
UPLOADS = CUSTOM | {"source": "uploads"}
ABOVE = CUSTOM | {"source": ""}
ALL_IN_ONE = ABOVE | {"serves": "db"}
RIVALS = {
    "an all-in-one replica": (ABOVE, ALL_IN_ONE | {"labels": label_task()}),
    "one that is starting": (ABOVE, ABOVE | {"labels": label_task(), "is_new": True}),
    "one with another image": (ABOVE, ALL_IN_ONE | {"labels": label_task(), "image": "old"}),
    "one of another project": (ABOVE, ALL_IN_ONE | {"labels": label_task("bank", "main")}),
    "a server on its database": ({}, ALL_IN_ONE),
    "any server": ({}, {"image": "postgis"}),
    "through a link": ({}, {"source": "link"}),
    "through the parent": ({}, {"source": "", "target": "/a", "env": ["PGDATA=/a/db"]}),
    "by its options": ({}, {"command": "-c fsync=on", "env": [f"PGDATA={DATA}"]}),
    "by the files": ({"target": "/a"}, {"target": "/b"}),
    "before the first files": ({"source": "new"}, {"source": "new"}),
    "another project": ({}, {"labels": label_task("bank", "main")}),
    "the same service of Compose": (CUSTOM, {"labels": COMPOSED}),
    "Compose's on its uploads": (UPLOADS, UPLOADS | {"labels": COMPOSED}),
    "Compose's above its uploads": (UPLOADS, ABOVE | {"labels": COMPOSED}),
    "the same unknown image": (CUSTOM, CUSTOM),
    "an unknown replica": (CUSTOM, CUSTOM | {"labels": label_task()}),
}
NEIGHBORS = {
    "stopped": ({}, {"is_running": False}),
    "read-only": ({}, {"is_writable": False}),
    "a tool": ({}, {"command": "pg_dump"}),
    "as a tool": ({"command": "pg_dump"}, {}),
    "another directory": ({"env": [f"PGDATA={DATA}/a"]}, {"env": [f"PGDATA={DATA}/b"]}),
    "another engine": ({}, {"image": "redis", "command": "redis-server", "target": "/data"}),
    "its previous attempt": ({}, {"labels": label_task(task="own")}),
    "its sidecar": (CUSTOM, CUSTOM | {"labels": label_task(service="backup")}),
    "a replica on its uploads": (UPLOADS, UPLOADS | {"labels": label_task()}),
    "Compose's on other files": (UPLOADS, {"labels": COMPOSED}),
    "Compose's that has stopped": (UPLOADS, UPLOADS | {"labels": COMPOSED, "is_running": False}),
    "another service of Compose": (
        UPLOADS,
        UPLOADS | {"labels": COMPOSED | {"com.docker.compose.service": "backup"}},
    ),
    "replicas above it": (ABOVE, ABOVE | {"labels": label_task()}),
    "with servers elsewhere": (ABOVE, ABOVE | {"labels": label_task(), "serves": "uploads"}),
    "an all-in-one's sidecar": (ABOVE, ALL_IN_ONE | {"labels": label_task(service="app")}),
    "its tool": (ABOVE | {"command": "/dump.sh"}, ALL_IN_ONE | {"labels": label_task("bank")}),
}
