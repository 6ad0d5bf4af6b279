"""The commands of docs/guides/return-to-compose.md lead to Compose with all current data.

`pytest -s` prints a transcript. `DRAY_LAB_COMPOSE` names another release of Compose.
"""

from __future__ import annotations

import re
import shlex
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.cluster import DRAY
from tests.e2e.docker_compose import PROGRAM, ComposeProject
from tests.e2e.hosts import machines
from tests.lab.wait import wait_for

GUIDE: Final = Path(__file__).parents[2] / "docs/guides/return-to-compose.md"
COMPOSE: Final = """
services:
  db:
    image: dray-test/busybox:1
    command: [sleep, 1d]
    stop_grace_period: 0s
    secrets: [db_password]
    volumes: ["pgdata:/data", "./uploads:/uploads", "./state.bin:/state.bin", /anonymous]
secrets: {db_password: {file: ./db_password}}
volumes: {pgdata: {}}
"""
FILES: Final = {
    "docker-compose.yml": COMPOSE,
    "db_password": "first",
    "uploads/seed": "seed",
    "state.bin": "",  # dray takes an empty file for data
}
PATHS: Final = "/data/new /uploads/new /state.bin /anonymous/new"
WRITE: Final = (
    f"rm -f /uploads/seed; for f in {PATHS}; do echo $0 >>$f; done; "
    f"chown 70:71 /uploads {PATHS}; chmod 640 {PATHS}"
)
READ: Final = (
    f"cat {PATHS} /run/secrets/db_password /etc/hostname; ls -A /uploads; "
    f"stat -c '%u:%g %a' /uploads {PATHS} /run/secrets/db_password"
)


def type_in(project, line, status=0):
    """Run a command line in a project's directory, and return its output."""
    script = line.replace("docker compose", PROGRAM).replace("dray ", f"{shlex.join(DRAY)} ")
    done = project.host.exec(
        ["sh", "-c", f"cd {project.directory} && {script}"],
        check=False,
        timeout_s=180.0,
        environment={"HOME": "/run"},
    )
    print(f"$ {line}\n{done.stderr}{done.stdout}", flush=True)
    assert done.returncode == status
    return done.stdout


def list_volumes(made, host):
    """Return the current copies of the project's volumes."""
    return [v for v in made.json(host, "volume", "ls", "-p", "shop") if not v["is_stale"]]


def replicate(made, shop):
    """Protect the project, and wait until its volumes have replicas."""

    def are_replicated():
        listed = [v.get("replication") or {} for v in list_volumes(made, shop.host)]
        ages = [replica["age_s"] for v in listed for replica in v.get("replicas", ())]
        return len(ages) == 4 and None not in ages and not any(v["activity"] for v in listed)

    type_in(shop, "dray cluster protect --copies 2 --yes")
    wait_for(are_replicated, "the volumes are replicated", deadline_s=150.0, poll_s=3.0)
    wait_until_running(made, shop, "host1")


def wait_until_running(made, shop, node):
    """Wait for the service's task on a node."""

    def is_running():
        tasks = made.json(shop.host, "ps", "-p", "shop")
        return [(task["node"], task["state"]) for task in tasks] == [(node, "running")]

    wait_for(is_running, f"db runs on {node}", deadline_s=90.0, poll_s=2.0)


@pytest.mark.timeout(600)
@pytest.mark.parametrize("is_imported", [False, True], ids=["deployed", "imported-replicated"])
def test_compose_finds_the_data_that_was_written_on_another_node(lab_factory, is_imported):
    """The server reboots without dray, and a second export keeps what Compose has written."""
    lab = lab_factory(2)
    server = lab.hosts[0]
    shop = ComposeProject(server, "shop", {})
    shop.directory = "/var/lib/docker/sites/shop"  # a file is imported only from Docker's mount
    for path, text in FILES.items():
        shop.write(path, text)
    type_in(shop, "chown 72:73 db_password && chmod 640 db_password")
    lines = re.findall(r"^   (d(?:ray|ocker) .*)", GUIDE.read_text(), re.MULTILINE)
    *with_cluster, export, start = lines
    with machines(lab) as made:
        made.form(1)
        if is_imported:
            shop.compose("up", "-d")
            type_in(shop, "dray import compose shop --yes")
            type_in(shop, f"dray exec db -- sh -c '{WRITE}' host1")
            replicate(made, shop)
            type_in(shop, "dray volume move shop/pgdata host2")
            wait_until_running(made, shop, "host2")
        else:
            type_in(shop, "dray node drain host1 && dray up && dray node activate host1")
            wait_until_running(made, shop, "host2")
        type_in(shop, f"dray exec db -- sh -c '{WRITE}' host2")
        type_in(shop, "printf second | dray secrets set shop/db_password")
        expected = type_in(shop, f'dray exec db -- sh -c "{READ}"')
        assert (expected.count("host2"), "second" in expected) == (4, True)
        assert expected.endswith("72:73 440\n")
        type_in(shop, export, status=1)
        for line in with_cluster:
            output = type_in(shop, line)
    assert "./uploads of project shop, mounted at db:/uploads" in output
    type_in(shop, "(nft list ruleset; iptables-save; ip6tables-save) | grep dray", status=1)
    assert type_in(shop, export).endswith(f"{start}\n")
    server.power_off()
    server.boot()
    type_in(shop, start)
    assert shop.compose("exec", "-T", "db", "sh", "-c", READ) == expected
    shop.compose("exec", "-T", "db", "sh", "-c", WRITE, "compose")
    type_in(shop, f"docker compose down && {export} && {start}")
    assert shop.compose("exec", "-T", "db", "sh", "-c", READ).count("compose") == 4
