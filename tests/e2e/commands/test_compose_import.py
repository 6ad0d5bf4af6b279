"""`dray import compose` refuses, returns to Compose, survives interruptions, and is undone."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import pytest

from dray.machine.compose_plugin import ComposePlugin
from tests.e2e.cluster import Cluster, cluster_on
from tests.e2e.docker_compose import ComposeProject
from tests.lab.etcd import EtcdCluster
from tests.support.fakes.sqlite_containers import CREATE_TABLE, count_rows, insert, run_and_crash

COMPOSE: Final = """
x-box: &box {image: "dray-test/busybox:1", init: true}
services:
  seed:
    <<: *box
    command: [sh, -c, "echo seeded >>/data/log"]
    volumes: ["data:/data"]
  db:
    <<: *box
    container_name: the-db
    restart: always
    command: [sh, -c, "echo started | tee -a /data/log >>/anonymous/log; exec sleep 1d"]
    environment: {LEVEL: "${LEVEL}"}
    volumes: ["data:/data", /anonymous, "./app.db:/app.db"]
    networks: {default: {ipv4_address: 172.29.0.5}}
    depends_on: {seed: {condition: service_completed_successfully}}
  web:
    image: dray-test/web:1
    profiles: [front]
    restart: on-failure:3
    ports: ["8087:80"]
    depends_on: [db]
    healthcheck: {test: [CMD, "true"], interval: 1s}
  report:
    <<: *box
    restart: always
    command: [sleep, 1d]
    volumes: ["reports:/reports"]
networks: {default: {ipam: {config: [{subnet: 172.29.0.0/24}]}}}
volumes: {data: {}, reports: {}}
"""
UNDER_COMPOSE: Final = {
    "seed": ("exited", "no"),
    "db": ("running", "always"),
    "web": ("running", "on-failure"),
    "report": ("exited", "always"),
}


@pytest.mark.timeout(400)
def test_import_compose_keeps_the_volumes_after_failure_undo_and_success(
    lab_factory, tmp_path: Path
) -> None:
    """The project is on the worker, and the commands run on the manager, which lacks its files."""
    lab = lab_factory(2)
    manager, host = lab.hosts
    site = ComposeProject(host, "site", {"docker-compose.yml": COMPOSE, ".env": "LEVEL=1\n"})
    run_and_crash(tmp_path / "app.db", CREATE_TABLE)
    host.exec(["cp", str(tmp_path / "app.db"), str(site.directory)])
    command = ("import", "compose", "site", "--yes")
    with (
        EtcdCluster(1, tmp_path, hosts=[manager]) as etcd,
        cluster_on(lab, etcd, [manager], lab.hosts) as cluster,
    ):
        site.compose("--profile", "front", "up", "-d")
        site.compose("stop", "report")
        file = ("-f", f"{site.directory}/docker-compose.yml")
        cluster.wait(  # the advice is left out when the node is slow to respond
            lambda: "dray import compose" in cluster.try_dray("up", "--dry-run", *file, on=host)[2],
            "`up` suggests the import",
        )

        site.write(".env", "LEVEL=2\n")
        status, _, errors = cluster.try_dray(*command)
        assert (status, "db: variables differ: LEVEL" in errors) == (1, True), errors
        site.write(".env", "LEVEL=1\n")
        site.write("docker-compose.yml", COMPOSE.replace(", /anonymous", ""))
        status, _, errors = cluster.try_dray(*command, "--force")
        assert (status, "at /anonymous" in errors) == (1, True), errors

        site.write("docker-compose.yml", COMPOSE.replace("exec sleep 1d", "echo broken; exit 7"))
        status, _, errors = cluster.try_dray(*command, "--force", "--timeout", "5s", limit_s=120.0)
        assert (status, "db does not serve" in errors) == (3, True), errors
        assert site.list_states() == UNDER_COMPOSE
        assert _is_served(cluster, host)
        site.write("docker-compose.yml", COMPOSE)

        host.exec(["docker", "exec", "the-db", "sh", "-c", "echo mark | tee /key >/anonymous/log"])
        hostname = host.exec(["docker", "exec", "the-db", "hostname"]).stdout
        _commit_to_journal(site, "the-db", tmp_path / "compose.db")
        _import_with_interruptions(cluster, site, command)
        assert cluster.dray("exec", "site/db", "hostname") == hostname
        assert not site.list_states()
        assert _is_served(cluster, host)
        assert cluster.dray("exec", "site/db", "cat", "/anonymous/log") == "mark\nstarted\n"
        assert cluster.dray("exec", "site/db", "grep", "-c", "seeded", "/data/log") == "1\n"
        assert not cluster.tasks("site", "report")
        up = ("up", "--profile", "front", *file, "db", "web")
        assert cluster.dray(*up, on=host).count("unchanged") == 2  # all but the seed
        assert cluster.dray("exec", "site/db", "grep", "-c", "seeded", "/data/log") == "2\n"

        cluster.dray("exec", "site/db", "sh", "-c", "echo later >/anonymous/log")
        _commit_to_journal(site, "the-db", tmp_path / "task.db")
        _check_old_scripts(cluster, site)
        host.exec(["docker", "system", "prune", "--all", "--force"])
        cluster.dray(*command, "--undo", limit_s=120.0)
        assert host.exec(["test", "-e", str(ComposePlugin().path)], check=False).returncode
        stopped = {"seed": ("created", "no"), "report": ("created", "always")}
        assert site.list_states() == UNDER_COMPOSE | stopped
        assert _is_served(cluster, host)
        log = host.exec(["docker", "exec", "the-db", "cat", "/anonymous/log", "/key"]).stdout
        assert log == "later\nstarted\nmark\n"
        host.exec(["docker", "exec", "the-db", "test", "!", "-e", "/app.db-wal"])
        host.exec(["docker", "cp", "the-db:/app.db", f"{tmp_path}/now.db"])
        assert count_rows(tmp_path / "now.db") == 20

        cluster.dray(*command, limit_s=120.0)
        _check_other_composes(cluster, site)


def _check_old_scripts(cluster: Cluster, site: ComposeProject) -> None:
    """The name leads to the task, the plugin to dray, and Compose's container cannot run."""
    host = site.host
    assert host.exec(["docker", "exec", "the-db", "env"]).stdout.count("DRAY_SERVICE=db\n")
    refused = host.exec(["docker", "compose", "-p", "site", "start"], check=False)
    assert "no login" in refused.stderr
    labels = {"project": "site", "service": "report", "oneoff": "False"}
    labels["project.working_dir"] = site.directory
    flags = [f"--label=com.docker.compose.{key}={value}" for key, value in labels.items()]
    flags += ["--restart=always", "--volume=site_reports:/reports"]
    host.exec(["docker", "run", "-d", *flags, "dray-test/busybox:1", "sleep", "1d"])
    cluster.wait(lambda: "beside dray's" in cluster.try_dray("status")[1], "it is reported")
    assert site.list_states()["report"] == ("exited", "no")


def _import_with_interruptions(cluster: Cluster, site: ComposeProject, command) -> None:
    """Kill the command and the node's daemon as soon as Compose's containers are being stopped."""
    manager = cluster.lab.host(1)
    with cluster.following(cluster.lab.directory / "import.log", *command, on=manager):
        cluster.wait(lambda: site.list_states()["db"][1] == "no", "the import has begun")
    cluster.start_node(site.host)  # in place of the running one
    cluster.dray(*command, limit_s=120.0)


def _commit_to_journal(site: ComposeProject, container: str, copy: Path) -> None:
    """Give a container the journal that SQLite leaves after ten more rows."""
    site.host.exec(["cp", f"{site.directory}/app.db", str(copy)])
    run_and_crash(copy, insert(10))
    site.host.exec(["docker", "cp", f"{copy}-wal", f"{container}:/app.db-wal"])


def _is_served(cluster: Cluster, host) -> bool:
    request = ["curl", "-sf", "--max-time", "5", f"http://{host.address}:8087/"]
    return not cluster.lab.host(1).exec(request, check=False).returncode


def _check_other_composes(cluster: Cluster, site: ComposeProject) -> None:
    """Labels find the task, a later Compose reaches dray, and one that cannot is reported."""
    host, version = site.host, ["/usr/local/bin/docker-compose", "-p", "site", "version"]
    label = f"label=com.docker.compose.project.config_files={site.directory}/docker-compose.yml"
    assert "the-db" in host.exec(["docker", "ps", "--filter", label]).stdout
    host.exec(["cp", "/bin/true", version[0]])
    cluster.wait(lambda: "-dray" in host.exec(version, check=False).stdout, "it is covered")
    host.exec(["sh", "-c", "cp /bin/true /opt/docker-compose && ln -sT /opt /root/bin"])
    cluster.wait(lambda: "/root/bin/docker-compose" in cluster.try_dray("status")[1], "a report")
