"""A real JupyterHub, as a service, starts containers that use its project's PostgreSQL."""

from __future__ import annotations

import json
import shutil
import tarfile
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.hosts import machines
from tests.lab import upstream
from tests.lab.cache import made_once
from tests.lab.errors import LabUnavailable
from tests.lab.fixtures import LabFactory
from tests.lab.images import program_files
from tests.lab.wait import wait_for

CONDA_PACKAGES: Final = ("python=3.13", "pip", "configurable-http-proxy==5.2.0")
PIP_PACKAGES: Final = (
    *("jupyterhub==6.3.0", "dockerspawner==14.0.0"),
    *("jupyter-server==2.21.3", "psycopg2-binary==2.9.13"),
)
LIBRARIES: Final = (
    *("libm.so.6", "libdl.so.2", "libpthread.so.0", "librt.so.1"),
    *("libutil.so.1", "libresolv.so.2", "libz.so.1"),
)
TOKEN: Final = "0123456789abcdef"
# A user's server starts only if its very first connection reaches the database.
FIRST_QUERY: Final = (
    "import os, psycopg2; c = psycopg2.connect(host='db', user='lab', dbname='postgres'); "
    "c.cursor().execute('create table ' + os.environ['JUPYTERHUB_USER'] + ' ()'); c.commit()"
)
HUB_CONFIG: Final = f"""
c.JupyterHub.spawner_class = "docker"
c.JupyterHub.authenticator_class = "null"
c.JupyterHub.hub_ip = "0.0.0.0"
c.JupyterHub.hub_connect_ip = "hub"
c.JupyterHub.db_url = "postgresql+psycopg2://lab@db/postgres"
c.JupyterHub.services = [dict(name="test", api_token="{TOKEN}")]
c.JupyterHub.load_roles = [dict(name="admin", services=["test"])]
c.ConfigurableHTTPProxy.command = ["node", "/opt/conda/bin/configurable-http-proxy"]
c.DockerSpawner.image = "dray-test/jupyter:1"
c.DockerSpawner.pull_policy = "never"
c.DockerSpawner.network_name = "lab_default"
c.DockerSpawner.use_internal_hostname = True
c.DockerSpawner.remove = True
c.Spawner.http_timeout = c.Spawner.start_timeout = 180
c.Spawner.cmd = [
    "sh", "-c", 'python -c "$$0" && exec python -m jupyterhub.singleuser --allow-root',
    {FIRST_QUERY!r},
]
"""
PROJECT: Final = {
    "name": "lab",
    "services": {
        "db": {
            "image": "dray-test/postgres:1",
            "user": "lab",
            "command": [
                *("sh", "-c"),
                "initdb -N -A trust /tmp/db && echo host all all all trust >>/tmp/db/pg_hba.conf"
                " && exec postgres -D /tmp/db -h '*' -k /tmp",
            ],
            "healthcheck": {"test": ["CMD", "pg_isready", "-h", "127.0.0.1"], "interval": "1s"},
            "deploy": {"placement": {"constraints": ["node.hostname == host2"]}},
        },
        "hub": {
            "image": "dray-test/jupyter:1",
            "command": ["python", "-m", "jupyterhub", "-f", "/hub.py"],
            "restart": "on-failure",  # it gives its proxy only 10 s to start
            "depends_on": {"db": {"condition": "service_healthy"}},
            "configs": [{"source": "hub", "target": "/hub.py"}],
            "ports": ["8000:8000"],
            "volumes": ["/var/run/docker.sock:/var/run/docker.sock"],
            "deploy": {"placement": {"constraints": ["node.hostname == host1"]}},
        },
    },
    "configs": {"hub": {"content": HUB_CONFIG}},
}


def write_root(path: Path, trees: dict[str, Path]) -> None:
    """Write a root file system for `docker import`: a shell, two users, and these files."""
    files = path.with_suffix("")
    (files / "etc").mkdir(parents=True)
    (files / "etc/passwd").write_text("root:x:0:0::/tmp:/bin/sh\nlab:x:70:70::/tmp:/bin/sh\n")
    (files / "tmp").mkdir()
    (files / "tmp").chmod(0o1777)
    with tarfile.open(path, "w") as archive:
        archive.add(files, ".")
        for name, source in {**trees, "/bin/sh": Path(shutil.which("busybox"))}.items():
            archive.add(source.resolve(), name)
    shutil.rmtree(files)


def make_roots(directory: Path) -> None:
    """Write the root file systems of both images."""
    postgres = max(Path("/usr/lib/postgresql").glob("*/bin"), default=None)
    if postgres is None:
        raise LabUnavailable("PostgreSQL is missing: install the package postgresql")
    trees = {str(path): path for path in (postgres.parent, Path("/usr/share/postgresql"))}
    for name in ("postgres", "initdb", "psql"):
        # The image has no ld.so.cache, so a library must be in a directory that the loader knows.
        for path in program_files(str(postgres / name)).values():
            if ".so" in path.name:
                trees[str(path) if path.name.startswith("ld-") else f"/lib/{path.name}"] = path
    write_root(directory / "postgres.tar", trees)
    (directory / "postgres.path").write_text(str(postgres))

    prefix = directory / "conda"
    upstream.run_tool(
        *("micromamba", "create", "--yes", "--quiet", "--prefix", str(prefix)),
        *("--override-channels", "--channel", "conda-forge", *CONDA_PACKAGES),
    )
    pip = ("python", "-m", "pip", "install", "--quiet", *PIP_PACKAGES)
    upstream.run_tool("micromamba", "run", "--prefix", str(prefix), *pip)
    for unused in ("include", "share/doc", "share/man", "share/terminfo", "conda-meta"):
        shutil.rmtree(prefix / unused, ignore_errors=True)
    libc = Path(next(name for name in program_files("sh") if name.endswith("/libc.so.6")))
    libraries = program_files("sh") | {str(path): path for path in map(libc.with_name, LIBRARIES)}
    write_root(directory / "jupyter.tar", {**libraries, "/opt/conda": prefix})
    shutil.rmtree(prefix)


def build_roots() -> Path:
    """Return the directory with the root file systems, making them on first use."""
    return made_once(f"jupyterhub-{PIP_PACKAGES[0].partition('==')[2]}", make_roots)


@pytest.mark.timeout(900)
def test_spawned_servers_use_the_database_on_another_node(lab_factory: LabFactory) -> None:
    """The hub reaches each server by its container's name, and the server reaches the hub."""
    roots = build_roots()
    lab = lab_factory(2)
    first, second = lab.hosts

    def call(path: str, method: str = "GET") -> str:
        command = ["curl", "-sf", "-m", "30", "-X", method, "-H", f"Authorization: token {TOKEN}"]
        return first.exec([*command, f"http://127.0.0.1:8000{path}"], check=False).stdout

    for host, name, path in (
        (first, "jupyter", "/opt/conda/bin"),
        (second, "postgres", (roots / "postgres.path").read_text()),
    ):
        source = (str(roots / f"{name}.tar"), f"dray-test/{name}:1")
        host.exec(["docker", "import", "-c", f"ENV PATH={path}:/bin", *source], timeout_s=300)
    with machines(lab, HOME="/run") as cluster:
        cluster.form(managers=1)
        first.exec(["tee", "/run/compose.yaml"], stdin_text=json.dumps(PROJECT))
        cluster.dray(first, "up", "-f", "/run/compose.yaml", "--timeout", "100s")
        wait_for(lambda: call("/hub/api/users/ann", "POST"), "the hub responds", deadline_s=120)
        call("/hub/api/users/ann/server", "POST")
        try:
            wait_for(lambda: "kernels" in call("/user/ann/api/status"), "a server", deadline_s=120)
        finally:
            print(cluster.dray(first, "logs", "lab/hub"))
        query = ("psql", "-h", "db", "-U", "lab", "-Atc", "select count(*) from ann", "postgres")
        job = ("docker", "run", "--rm", "--network", "lab_default", "dray-test/postgres:1")
        assert second.exec([*job, *query]).stdout.strip() == "0"
        call("/hub/api/users/ann/server", "DELETE")
