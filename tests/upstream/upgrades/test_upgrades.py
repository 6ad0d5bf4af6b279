"""Upgrades a cluster of commit 6a298c4b under load, also with releases that are broken.

The tests share one cluster, so they run in order. `DRAY_TEST_BUNDLE` names a bundle; without it one
is built.
"""

from __future__ import annotations

import json
import os
import re
from pathlib import Path

import pytest

from dray.bundle.archive import read_manifest
from tests.lab.wait import wait_for
from tests.support.plugins import guard
from tests.upstream.upgrades.old_release_cluster import DIRECTORY, World, derive_bundle
from tests.vms.cluster import build_bundle

pytestmark = [
    pytest.mark.timeout(1200),
    pytest.mark.filterwarnings("ignore:subprocess .* is still running"),  # the machines
]

MANAGERS = int(os.environ.get("DRAY_TEST_MANAGERS", "3"))
LOADED = MANAGERS + 1  # the machines with tasks; one more joins later
LATE = LOADED + 1
PROJECT = """
name: shop
services:
  web:
    image: dray-test/web:1
    ports: ["8080:80"]
    deploy: {mode: global}
  db:
    image: dray-test/postgres:1
    secrets: [db_password]
    volumes: ["data:/data"]
    ports: ["5432:5432"]
    healthcheck: {test: [CMD, pg_isready, -h, 127.0.0.1], interval: 5s, start_period: 120s}
    deploy: {placement: {constraints: [node.hostname==n11]}}
    x-dray: {singleton: true}
%s
volumes: {data: {}}
secrets: {db_password: {file: password}}
"""
# It logs only requests that fail.
SINGLETON = """
  single-NODE:
    image: dray-test/busybox:1
    command: [sh, -c, "while sleep 0.5; do timeout 10 wget -q -O /dev/null web || date; done"]
    depends_on: [web, db]
    deploy: {placement: {constraints: [node.hostname==NODE]}}
    x-dray: {singleton: true}
"""
CRASH = "async def crash(self): raise RuntimeError('broken on purpose')\nServer.run = crash"
HANG = "async def hang(self): print('hangs on purpose', flush=True); %s\nServer.run = hang"
SLEEP, SPIN = HANG % "__import__('time').sleep(3600)", HANG % "any(iter(int, 1))"


@pytest.fixture(scope="module")
def bundle():
    """Return the bundle of this checkout."""
    return Path(os.environ.get("DRAY_TEST_BUNDLE") or build_bundle()).absolute()


@pytest.fixture(scope="module")
def world(pytestconfig):
    """Make a cluster with the old commit, and deploy the project with that."""
    made = World(LATE)
    exempt = pytestconfig.stash[guard.GUARD_KEY].exempt
    exempt.append(lambda _: True)  # all that the tests start runs on the machines, and ends here
    try:
        made.up()
        create_cluster(made)
        yield made
    finally:
        made.down()
        exempt.pop()


def create_cluster(world):
    """Set up the cluster and the project, and log in from outside."""
    world.on(1, "docker load -q </srv/postgres.tar; dray init")
    for number in range(2, LOADED + 1):
        join(world, number, "--manager" * (number <= MANAGERS))
    names = [machine.name for machine in world.machines[:LOADED]]
    project = PROJECT % "".join(SINGLETON.replace("NODE", name) for name in names)
    world.on(1, f"printf secret >password; cat >compose.yaml <<'END'{project}END\ndray up")
    token = re.search(r"DRAY-1-\S+", world.on(1, "dray user add ada --role admin"))[0]
    world.dray(f"login {world.machines[0].address} --token {token}")
    psql = ("psql", "-Ushop", f"-h{world.machines[0].address}", "-cCREATE TABLE log (at timestamp)")
    with world.start(*psql) as process:
        assert process.wait() == 0, process.stdout.read()


def join(world, number, role=""):
    """Join a machine with the dray that it has."""
    token = re.search(r"DRAY-1-\S+", world.on(1, f"dray token {role}"))[0]
    world.on(number, f"dray join {world.machines[0].address} {role} --token {token}")


def install_by_hand(world, number, bundle, flags, status=0):
    """Copy a bundle to a machine, and run its `dray install` there."""
    target = f"root@{world.machines[number - 1].address}"
    copy = f"zstd -dc {bundle} | ssh {target} 'rm -rf new; mkdir new; tar -x -C new'"
    with world.start("sh", "-c", copy) as process:
        assert process.wait() == 0, process.stdout.read()
    output = world.on(number, f"new/*/bin/dray install {flags}", status)
    print(output)
    return output


def list_etcd_versions(world):
    """Return the versions of etcd's members."""
    return {member["version"] for member in json.loads(world.dray("status --format json"))["etcd"]}


def test_a_pre_bundle_cluster_takes_the_stopped_upgrade(world, bundle):
    """Only the singletons may restart, since nothing renews their leases meanwhile."""

    def list_web_containers():
        return [line for line in world.list_containers(LOADED) if "web" in line]

    before = list_web_containers()
    assert len(before) == LOADED
    for number in range(1, MANAGERS + 1):
        world.on(number, "systemctl stop dray-scheduler")
    for number in range(1, LOADED + 1):
        world.on(number, "systemctl stop dray-node")
    for number in range(1, LOADED + 1):
        install_by_hand(world, number, bundle, "--activate")
    for number in range(1, LOADED + 1):
        world.on(number, "systemctl start dray-node")
    for number in range(1, MANAGERS + 1):
        world.on(number, "systemctl start dray-scheduler")
    wait_for(
        lambda: len(world.read_versions()) == LOADED,
        "all nodes are connected",
        deadline_s=180,
        poll_s=1,
        ignore=(AssertionError,),
    )
    world.on(1, "dray up")
    assert list_web_containers() == before


def test_the_next_upgrade_brings_etcd_up_to_date(world, bundle):
    """Etcd goes from Debian's 3.5.16 through the latest 3.5 to 3.6."""
    manifest = read_manifest(bundle)
    with world.undisturbed(LOADED):
        output = world.dray(f"cluster upgrade {bundle}")
    assert {*world.read_versions().values()} == {manifest.version}
    assert output.index(manifest.etcd_versions[0]) < output.index(manifest.etcd_versions[1])
    assert list_etcd_versions(world) == {manifest.etcd_versions[-1]}


@pytest.mark.parametrize(
    ("version", "module", "code", "reason"),
    [
        ("0.2.1", "node/server", "raise ImportError('on purpose')", "failed its self-test"),
        ("0.2.2", "node/server", CRASH, "node daemon exited"),
        ("0.2.3", "node/server", SPIN, "node daemon was not ready"),
        ("0.2.4", "scheduler/server", SLEEP, "scheduler daemon was not ready"),
    ],
    ids=["import", "crash", "spin", "scheduler"],
)
def test_a_broken_release_stops_the_upgrade_and_all_nodes_keep_the_old_version(
    world, bundle, version, module, code, reason
):
    """The command shows the failed release's log, and all nodes run what they ran."""
    broken, before = derive_bundle(bundle, version, module, code), world.read_versions()
    with world.undisturbed(LOADED):
        output = world.dray(f"cluster upgrade {broken}", 1)
        wait_for(lambda: world.read_versions() == before, "the old release runs")
    assert reason in output
    assert "on purpose" in output
    assert "has stopped" in world.dray("status")


def test_upgrade_and_rollback(world, bundle):
    """The broken releases are pruned, and the previous one is kept."""
    good, before = derive_bundle(bundle, "0.3.0"), world.read_versions()
    with world.undisturbed(LOADED):
        world.dray(f"cluster upgrade {good}")
        assert {*world.read_versions().values()} == {"0.3.0"}
        assert "etcd keeps its version" in world.dray("cluster upgrade --rollback")
    assert world.read_versions() == before
    assert "0.2." not in world.on(1, "ls /opt/dray")
    assert "upgrade to 0.3.0 finished" in world.dray("events")


def test_a_node_joining_with_an_old_bundle_upgrades_without_systemd(world, bundle):
    """It joins with an older bundle under `dray daemon`, where a broken release goes back too."""
    install_by_hand(world, LATE, derive_bundle(bundle, "0.0.9"), "")
    world.on(LATE, "rm -r /run/systemd/system; setsid dray daemon >daemon.log 2>&1 </dev/null &")
    join(world, LATE)
    version = read_manifest(bundle).version
    wait_for(
        lambda: world.on(LATE, "readlink /opt/dray/current") == version,
        "it has caught up",
        deadline_s=180,
        poll_s=1,
    )
    broken = DIRECTORY / "dray-0.2.2-linux-amd64.tar.zst"
    assert "broken on purpose" in install_by_hand(world, LATE, broken, "--activate", 1)
    wait_for(lambda: len(world.read_versions()) == LATE, "it is connected")
    assert {*world.read_versions().values()} == {version}
    assert "0.0.9" in world.on(LATE, "ls /opt/dray"), "`dray daemon` still runs from it"
    world.dray(f"node rm --force {world.machines[LATE - 1].name}")
    world.machines[LATE - 1].power_off()


def test_a_power_cut_during_catch_up_rolls_a_node_back_and_a_retry_works(world):
    """A power cut during its switch leaves it with a working release."""
    worker = world.machines[LOADED - 1]
    before = world.read_versions()[worker.name]
    worker.power_off()
    good = DIRECTORY / "dray-0.3.0-linux-amd64.tar.zst"
    assert f"catch up when they return: {worker.name}" in world.dray(f"cluster upgrade {good}")
    worker.boot()
    wait_for(
        lambda: world.read_versions().get(worker.name) == "0.3.0", "it is on trial", deadline_s=180
    )
    worker.power_off()
    worker.boot()
    wait_for(
        lambda: "interrupted" in world.dray("cluster upgrade"),
        "it reports",
        deadline_s=90,
        poll_s=3,
    )
    assert world.read_versions()[worker.name] == before
    world.dray(f"cluster upgrade {good}")
    assert {*world.read_versions().values()} == {"0.3.0"}
