"""What a team does: it deploys new builds, runs jobs, and creates and removes previews."""

from __future__ import annotations

import os
import shutil
import subprocess
import threading
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from benchmarks.cluster.year.cluster import Cluster
from benchmarks.soak.clients import DB_PASSWORD
from tests.e2e.cluster import Failed
from tests.lab.errors import LabError
from tests.lab.process import program_path
from tests.lab.wait import wait_for

PARTS: Final = ("builds", "jobs", "projects")
LAYER_BYTES: Final = 8_000_000
BUILDS_PER_APP: Final = 4  # in a period, like the next two
JOB_RUNS: Final = 80
PREVIEWS: Final = 4
PREVIEW_LANES: Final = 2

DOCKERFILE: Final = "FROM dray-test/web:1\nCOPY code /code\nCOPY version /www/version\n"
# The applications that are built, with their published ports and Compose files.
APPS: Final = {
    "shop": (
        8001,
        """\
services:
  web:
    build: app
    restart: unless-stopped
    ports: ["8001:80"]
    secrets: [token]
    volumes: ["uploads:/uploads", "./site:/site"]
volumes: {uploads: {}}
secrets: {token: {file: token}}
""",
    ),
    "blog": (
        8002,
        """\
services:
  web:
    build: app
    restart: unless-stopped
    ports: ["8002:80"]
    configs: [settings]
configs: {settings: {file: settings}}
""",
    ),
    "api": (
        8003,
        """\
services:
  web:
    build: app
    ports: ["8003:80"]
    environment: {RELEASE: "${RELEASE}"}
    volumes: ["./site:/site:ro"]
""",
    ),
}
OFFICE: Final = """\
services:
  db:
    image: dray-test/postgres:1
    restart: unless-stopped
    ports: ["5432:5432"]
    secrets: [db_password]
    volumes: ["pgdata:/data"]
  wiki:
    image: dray-test/web:1
    restart: unless-stopped
  report:
    image: dray-test/busybox:1
    command: [sh, -c, "date | tee /reports/latest"]
    volumes: ["reports:/reports"]
    x-dray: {schedule: never}
  mail:
    image: dray-test/busybox:1
    command: [wc, /run/secrets/token]
    secrets: [token]
    x-dray: {schedule: never}
  broken:
    image: dray-test/busybox:1
    command: [sh, -c, "seq 100; exit 3"]
    x-dray: {schedule: never}
volumes: {pgdata: {}, reports: {}}
secrets: {db_password: {file: db_password}, token: {file: token}}
"""
PREVIEW: Final = """\
services:
  web:
    image: dray-test/web:1
    restart: unless-stopped
    ports: ["${PORT}:80"]
    networks: [front, back]
    depends_on: [store]
    configs: [settings]
    volumes: ["./site:/site"]
  store:
    image: dray-test/web:1
    networks: [back]
    secrets: [token]
    volumes: ["data:/data"]
networks: {front: {}, back: {internal: true}}
volumes: {data: {}}
configs: {settings: {file: settings}}
secrets: {token: {file: token}}
"""


def find_buildkit_path() -> str:
    """Return a search path whose `docker` builds with BuildKit; empty: none does.

    Since version 23 the command needs the buildx plugin for that.
    """
    for directory in program_path().split(":"):
        if docker := shutil.which("docker", path=directory):
            environment = {**os.environ, "DOCKER_BUILDKIT": "1"}
            command = [docker, "build", "--help"]
            result = subprocess.run(command, env=environment, capture_output=True, check=False)
            if b"--secret" in result.stdout:
                return f"{directory}:{program_path()}"
    return ""


class Team:
    """Operates the cluster, and counts what succeeded. A failure does not end the run."""

    def __init__(self, cluster: Cluster) -> None:
        self.done: Counter[str] = Counter()
        self.failures: list[str] = []
        self._cluster = cluster
        self._lock = threading.Lock()
        # As on a single Compose server, the engines that build are those of nodes.
        legacy = {"DOCKER_HOST": cluster.manager.docker_url, "DOCKER_BUILDKIT": "0"}
        buildkit = {"DOCKER_HOST": cluster.worker.docker_url}
        if path := find_buildkit_path():
            buildkit |= {"DOCKER_BUILDKIT": "1", "PATH": path}
        self.has_buildkit = bool(path)
        self._builders = {"shop": buildkit, "blog": buildkit, "api": legacy}

    def install(self) -> None:
        """Deploy the lasting projects; their volumes stay on the nodes that exist now."""
        self._cluster.dray("up", cwd=self._write_project("office", OFFICE, "0"))
        for app in APPS:
            self._deploy(app, "0")

    def work(self, period: int, parts: Collection[str]) -> None:
        """Do a period's builds, job runs and previews side by side, or some of these `PARTS`."""
        builds = [
            [
                partial(self.attempt, "builds", self._deploy, app, f"{period}.{number}")
                for number in range(BUILDS_PER_APP)
            ]
            for app in APPS
        ]
        previews = [
            partial(self.attempt, "projects", self._preview, period * PREVIEWS + number)
            for number in range(PREVIEWS)
        ]
        lanes_by_part = {
            "builds": builds,
            "jobs": [[self._run_jobs]],
            "projects": [previews[lane::PREVIEW_LANES] for lane in range(PREVIEW_LANES)],
        }
        lanes = [lane for part in PARTS if part in parts for lane in lanes_by_part[part]]
        with ThreadPoolExecutor(len(lanes)) as pool:
            list(pool.map(lambda lane: [step() for step in lane], lanes))

    def attempt(self, kind: str, operation: Callable[..., object], *arguments: object) -> None:
        """Perform an operation, and record its outcome."""
        try:
            operation(*arguments)
        except (LabError, Failed) as error:
            self._record(kind, f"{kind} {arguments}: {str(error)[-1500:]}")
        else:
            self._record(kind, "")

    def _record(self, kind: str, failure: str) -> None:
        with self._lock:
            if failure:
                self.failures.append(failure)
            else:
                self.done[kind] += 1

    def _run_jobs(self) -> None:
        try:
            outcomes = self._cluster.call_client("jobs", JOB_RUNS)
        except LabError as error:
            outcomes = [str(error)[-1500:]]
        for failure in outcomes:
            self._record("job_runs", failure)

    def _deploy(self, app: str, release: str) -> None:
        port, compose = APPS[app]
        directory = self._write_project(app, compose, release)
        files = {"Dockerfile": DOCKERFILE, "version": release}
        _write_files(directory / "app", files)
        (directory / "app/code").write_bytes(os.urandom(LAYER_BYTES))
        environment = {**self._builders[app], "RELEASE": release}
        self._cluster.dray("up", "--build", cwd=directory, environment=environment)
        self._await_page(port, "version", release)

    def _preview(self, number: int) -> None:
        name, port = f"preview-{number}", 20_000 + number
        directory = self._write_project(name, PREVIEW, name)
        try:
            self._cluster.dray("up", cwd=directory, environment={"PORT": str(port)})
            self._await_page(port, "", "")
        finally:
            self._cluster.dray("down", "--volumes", "-p", name)
        self._cluster.dray("volume", "rm", "--yes", f"{name}/./site")  # `down` keeps these
        shutil.rmtree(directory)

    def _write_project(self, name: str, compose: str, release: str) -> Path:
        """Write a project whose secret, config and local directory are new in each release."""
        directory = self._cluster.home / name
        files = {"compose.yaml": compose, "db_password": DB_PASSWORD}
        files |= dict.fromkeys(("token", "settings"), f"{name} {release}")
        _write_files(directory, files)
        _write_files(directory / "site", {"index.html": f"{name} {release}\n" * 1000})
        return directory

    def _await_page(self, port: int, path: str, content: str) -> None:
        url = f"http://{self._cluster.manager.address}:{port}/{path}"

        def is_served() -> bool:
            result = self._cluster.lab.switch_exec(["curl", "-fsm5", "--noproxy", "*", url])
            return not content or result.stdout == content

        wait_for(is_served, f"{url} serves {content!r}", poll_s=1, ignore=(LabError,))


def _write_files(directory: Path, files: Mapping[str, str]) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        (directory / name).write_text(text)
