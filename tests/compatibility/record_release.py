"""Records what this commit stores, so that later ones can be tested against it.

    python -m tests.compatibility.record_release DIRECTORY

Run it as root at the commit of the release. The directory is `format_N_COMMIT` beside this file,
and its files are never changed afterwards.
"""

from __future__ import annotations

import base64
import json
import shutil
import sys
import tarfile
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

from tests.compatibility import replicated_volume_projects, stored_data_reader
from tests.compatibility.sample_project import SHOP
from tests.e2e.cluster import Cluster, cluster_on
from tests.e2e.hosts import Machines, machines
from tests.lab import Host, Lab
from tests.lab.etcd import EtcdCluster
from tests.lab.releases import CHECKOUT
from tests.support.servers.git import PASSWORD, GitRemote

# For the records of jobs, routes, autoscaling and bind mounts.
_EXTRAS: Final = f"""
name: extras
services:
  web:
    image: dray-test/web:1
    environment: {{LARGE: {"x" * 4096}}}
    x-ports: ["extras.example.com:80/https"]
    x-dray: {{autoscale: {{min: 1, max: 2, connections: 100}}}}
    volumes: ["/srv/extras:/data"]
    stop_grace_period: 1s
  nightly:
    image: dray-test/busybox:1
    command: ["true"]
    deploy: {{mode: replicated-job}}
    x-dray: {{schedule: "0 3 * * *"}}
"""
_GIT_SERVER: Final = """
import pathlib, signal, sys
from tests.support.servers.git import serve_https
root = pathlib.Path(sys.argv[1])
with serve_https(root) as (url, certificate):
    (root / "ca.pem").write_text(certificate)
    (root / "url").write_text(url)
    signal.pause()
"""
# A project of Compose, with a directory in place and a database in an anonymous volume.
_ALBUM: Final = r"""
mkdir -p /var/lib/album/data && cd /var/lib/album
echo 'services: {app: {image: dray-test/web:1, volumes: [./data:/data, /db]}}' >compose.yaml
docker-compose up -d
docker-compose exec -T app sh -c 'mkdir /db/base /db/global; echo 17 >/db/PG_VERSION'
"""
# A checkout whose files are sent to another node: a directory, a file, a tree and a secret.
_BLOG: Final = r"""
mkdir -p /var/lib/blog/uploads /var/lib/blog/theme/empty && cd /var/lib/blog
echo logo >uploads/logo; echo a >app.ini; echo b >theme/style; echo c >password
cat >compose.yaml <<END
services:
  app:
    image: dray-test/web:1
    volumes: [./uploads:/uploads, ./app.ini:/app.ini, ./theme:/theme:ro]
    secrets: [password]
    deploy: {placement: {constraints: [node.hostname == host2]}}
secrets: {password: {file: password}}
END
"""
_POOL_RECORDS: Final = ("pool/mount/owners/*", "pool/mount/snapshots/*/*/record.json")
# What an administrator adds to the files that `dray init` has written, and a project to back up.
_HOST: Final = r"""
cat >>/etc/dray/node.toml <<END
reserve_memory = "64MiB"
log_retention_s = "720h"
filter_every_packet = true
labels = {disk = "ssd"}
END
printf 'lease_ttl_s = "8s"\nbackup_keep = 3\n' >>/etc/dray/scheduler.toml
echo DRAY_NODE_TRANSFER_RATE=10MiB >/etc/dray/node.env
echo DRAY_SCHEDULER_BACKUP_HOUR=4 >/etc/dray/scheduler.env
printf 'host = ["192.0.2.1:7400"]\nformat = "json"\ninsecure = true\n' >/run/.config/dray/cli.toml
"""
_SAVED: Final = r"""
mkdir -p /var/lib/backups /var/lib/shop && cd /var/lib/shop
echo 'correct horse battery' >/var/lib/backups/passphrase
echo secret >password
cat >compose.yaml <<END
services:
  db:
    image: dray-test/busybox:1
    command: [sleep, 1d]
    stop_grace_period: 0s
    volumes: ["data:/data"]
    secrets: [password]
    deploy: {update_config: {monitor: 0s}}
volumes: {data: {x-dray: {backup: {to: offsite, schedule: "0 3 1 1 *"}}}}
secrets: {password: {file: password}}
END
"""


def main(folder: Path) -> None:
    """Write all files."""
    folder.mkdir(exist_ok=True)
    record_cluster(folder)
    record_host(folder)


def record_host(folder: Path) -> None:
    """Write the settings, the context and the backups of a manager, and what they are read as."""
    with Lab.up(1) as lab:
        (host,) = lab.hosts
        with machines(lab) as made:
            made.dray(host, "init", "--no-encryption", "--name", "old", "--advertise", host.address)
            _back_up(made, host)
        host.exec(["sh", "-ec", _HOST])
        with tarfile.open(folder / "host.tar.gz", "w:gz") as archive:
            for name in ("node.toml", "node.env", "scheduler.toml", "scheduler.env"):
                archive.add(host.outside_path(f"/etc/dray/{name}"), f"settings/{name}")
            archive.add(host.outside_path("/run/.config/dray"), "config/dray")
            archive.add(host.outside_path("/var/lib/backups"), "backups")
    with tempfile.TemporaryDirectory() as scratch:
        shutil.unpack_archive(folder / "host.tar.gz", scratch, filter="data")
        rows = _lines(stored_data_reader.read_settings(Path(scratch)).items())
    _write(folder / "settings.json", f"{{\n{rows}\n}}")


def _back_up(made: Machines, host: Host) -> None:
    """Save a volume and the cluster's state, each to a restic repository and to a file."""
    host.exec(["sh", "-ec", _SAVED])
    passphrase = "--passphrase-file /var/lib/backups/passphrase"
    made.dray(host, *f"backup-target add offsite /var/lib/backups/restic {passphrase}".split())
    made.dray(host, "up", "-f", "/var/lib/shop/compose.yaml", "--timeout", "90s")
    made.dray(host, "exec", "shop/db", "sh", "-c", "echo kept >/data/word; ln -s word /data/link")
    for command in (
        "volume backup shop/data",
        "stop shop/db",
        "volume backup shop/data /var/lib/backups/data.tar",
        "start shop/db",
        "backup-target save-state offsite",
        f"cluster save-state /var/lib/backups/cluster.backup {passphrase}",
    ):
        made.dray(host, *command.split())


def record_cluster(folder: Path) -> None:
    """Write the records of etcd, the files of two nodes and their containers."""
    with tempfile.TemporaryDirectory() as scratch, Lab.up(2) as lab:
        first, _ = lab.hosts
        with (
            EtcdCluster(1, Path(scratch), hosts=[first]) as etcd,
            cluster_on(lab, etcd, [first], lab.hosts) as cluster,
        ):
            _use(cluster)
            _use_sync(cluster)
            _use_directories(cluster)
            _use_volumes(cluster)
            stored = json.loads(_etcdctl(cluster, "get", "--prefix", "/dray/", "-w", "json"))
            nodes = [_node(cluster, index) for index in (1, 2)]
    kept = {"store": [[each["key"], each["value"]] for each in stored["kvs"]], "nodes": nodes}
    _write(folder / "stored.json", json.dumps(kept))
    rows = _lines(stored_data_reader.read(kept).items())
    _write(folder / "read.json", f"{{\n{rows}\n}}")
    values = b"".join(base64.b64decode(value) for _, value in kept["store"])
    for path in (scratch, lab.directory, CHECKOUT):
        assert str(path).encode() not in values + json.dumps(nodes).encode(), f"{path} is stored"


def _use(cluster: Cluster) -> None:
    """Store the records of projects, jobs, nodes and alerts."""
    cluster.up(SHOP, "--timeout", "90s")
    cluster.dray("scale", "shop/web=2", "--timeout", "60s")
    cluster.dray("node", "label", "host2", "disk=ssd")
    cluster.up(_EXTRAS, "--timeout", "90s")
    cluster.dray("run", "extras/nightly")
    cluster.dray("cluster", "rebalance", "--automatic", "off")
    cluster.try_dray("up", "-p", "broken", "-f", _broken(cluster), "--timeout", "5s")
    cluster.up("name: gone\nservices: {a: {image: dray-test/web:1}}", "--timeout", "60s")
    cluster.dray("down", "-p", "gone", "--timeout", "60s")
    cluster.up("name: idle\nservices: {a: {image: dray-test/web:1}}", "--timeout", "60s")
    cluster.dray("stop", "idle/a", "--timeout", "60s")  # a kept task
    webhook = f"http://{cluster.lab.host(1).address}:8080/"  # the shop
    cluster.dray("alert", "add", webhook, "--name", "hook", "-p", "extras", "--no-logs")
    cluster.dray("alert", "silence", "broken/a", "--for", "2h")


def _use_sync(cluster: Cluster) -> None:
    """Deploy a project from a git server beside the scheduler."""
    root = cluster.lab.directory / "git"
    root.mkdir()
    compose = "services: {web: {image: dray-test/web:1}}"
    GitRemote(root / "synced").commit({"compose.yaml": compose})
    (root / "password").write_text(PASSWORD)
    server = cluster.lab.host(1).popen([sys.executable, "-c", _GIT_SERVER, root], cwd=CHECKOUT)
    try:
        cluster.wait((root / "url").exists, "the git server listens")
        login = ("--username", "git", "--password-file", str(root / "password"))
        url = f"{(root / 'url').read_text()}/synced"
        cluster.dray(
            "sync",
            "add",
            url,
            "--git-ca",
            str(root / "ca.pem"),
            *login,
            *replicated_volume_projects.WAIT,
        )
        cluster.dray("sync", "pause", "synced")
    finally:
        server.end()


def _use_directories(cluster: Cluster) -> None:
    """Store an import from Compose, local directories, a replaced secret and defaults."""
    for script in (_ALBUM, _BLOG):
        cluster.lab.host(1).exec(["sh", "-ec", script])
    cluster.dray("import", "compose", "album", "--yes", "--timeout", "90s")
    cluster.dray("up", "-f", "/var/lib/blog/compose.yaml", "--timeout", "90s")
    cluster.dray("secrets", "set", "blog/password", "--from-file", "/var/lib/blog/app.ini")
    cluster.dray("cluster", "protect", "-p", "blog", "--copies", "1", "--no-backup", "--yes")


def _use_volumes(cluster: Cluster) -> None:
    """Leave a volume with leases, a promotion and a verified backup, and an unfinished revert."""
    replicated_volume_projects.add_backup_target(cluster)
    replicated_volume_projects.deploy_bank(cluster)
    replicated_volume_projects.deploy_ledger(cluster, 1)
    for node in ("host1", "host2"):
        replicated_volume_projects.move_bank(cluster, node)
    cluster.dray("exec", "bank/db", "sh", "-c", "echo saved >/data/word")
    cluster.dray("volume", "backup", "bank/data")
    cluster.dray("volume", "verify", "bank/data")
    replicated_volume_projects.wait_for_replica(cluster, "ledger")
    replicated_volume_projects.deploy_ledger(cluster, 2)
    replicated_volume_projects.wait_for_replica(cluster, "bank")
    replicated_volume_projects.interrupt_revert(cluster, {})


def _broken(cluster: Cluster) -> str:
    path = cluster.lab.directory / "broken.yaml"
    path.write_text("services: {a: {image: dray-test/web:1, command: [/no-such-program]}}")
    return str(path)


def _etcdctl(cluster: Cluster, *arguments: str) -> str:
    command = ["etcdctl", "--endpoints", cluster.etcd_urls, *arguments]
    environment = {"ETCDCTL_API": "3"}
    return cluster.lab.host(1).exec(command, environment=environment).stdout


def _node(cluster: Cluster, index: int) -> dict[str, Any]:
    """Return the files of a node's folder, and its containers as their engine describes them."""
    host = cluster.lab.host(index)
    folder = host.outside_path("/var/lib/dray/node")
    files = {path.name: path.read_text() for path in sorted(folder.glob("*.json"))}
    for path in sorted(folder.glob("directories/*/manifests/*")):
        files[str(path.relative_to(folder))] = path.read_text()
    # The pool is mounted only inside the host. One with only replicas has no owners.
    script = f"cd /var/lib/dray/node && grep -H '' {' '.join(_POOL_RECORDS)}"
    lines = host.exec(["sh", "-c", script], check=False).stdout.splitlines()
    files.update(line.split(":", 1) for line in lines)
    wanted = ("Id", "Name", "State", "Image", "NetworkSettings")
    containers = [
        {name: each.attrs[name] for name in wanted}
        | {"Config": {"Labels": each.attrs["Config"]["Labels"]}}
        for each in host.containers(with_ended=True)
    ]
    return {"files": files, "containers": containers}


def _lines(names: Iterable[tuple[str, Any]]) -> str:
    return ",\n".join(
        f"  {json.dumps(name)}: {json.dumps(value, sort_keys=True)}"
        for name, value in sorted(names)
    )


def _write(path: Path, text: str) -> None:
    path.write_text(text + "\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
