"""Measures the time from a push of one changed line until the new release serves, against Compose.

`python -m benchmarks.cluster.git_build [--pushes 5]` (as root) starts one lab host. A webhook tells
the sync of each push; Compose runs `git pull && docker compose up -d --build` on the same Docker.
Prints JSON with the seconds of both; returns 1 if dray's median is more than 3 s longer.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from benchmarks.support.provenance import about
from benchmarks.support.summaries import summary
from tests.e2e.cluster import Cluster, running
from tests.lab import Host, Lab, upstream
from tests.lab.etcd import EtcdCluster
from tests.support.servers.git import GitRemote

EXCESS_S_MAX: Final = 3.0
WEBHOOK_ADDRESS: Final = "127.0.0.1:7406"
SECRET: Final = "0123456789abcdef"
DOCKERFILE: Final = """
FROM dray-test/busybox:1
RUN mkdir /site
COPY index.html /site/
CMD ["httpd", "-f", "-p", "8000", "-h", "/site"]
"""
COMPOSE: Final = "services: {{web: {{build: ., init: true, ports: ['{port}:8000']}}}}"


class WebhookCluster(Cluster):
    """A cluster whose schedulers listen for webhooks."""

    def scheduler_flags(self, host: Host) -> tuple[str, ...]:
        """Add the listener."""
        return (*super().scheduler_flags(host), "--sync-webhook-listen", WEBHOOK_ADDRESS)


def create_remote(directory: Path, port: int) -> GitRemote:
    """Return a repository whose site has a published port."""
    remote = GitRemote(directory)
    compose = COMPOSE.format(port=port)
    remote.commit({"Dockerfile": DOCKERFILE, "compose.yaml": compose, "index.html": "first"})
    return remote


def measure_push(
    cluster: Cluster, remote: GitRemote, port: int, deploy: Callable[[], object]
) -> float:
    """Return the seconds from a commit until the site serves it."""
    host, page = cluster.lab.hosts[0], f"port {port} at {time.time()}"
    remote.commit({"index.html": page})
    started_s = time.monotonic()
    deploy()
    request = ["sh", "-c", f"curl -s -m 1 http://{host.address}:{port}/ || true"]
    cluster.wait(lambda: host.exec(request).stdout == page, "the commit serves", poll_s=0.1)
    return time.monotonic() - started_s


def measure(cluster: Cluster, directory: Path, pushes: int) -> list[dict[str, float]]:
    """Deploy with both programs, and then push to them in turn."""
    host, checkout = cluster.lab.hosts[0], directory / "checkout"
    synced, pulled = create_remote(directory / "shop", 8081), create_remote(directory / "own", 8082)
    pulled.git("clone", "--quiet", ".", str(checkout))
    script = f"git pull -q && {upstream.build('compose')}/docker-compose up -d --build"
    webhook = ["curl", "-fsS", "-d", "", "-H", f"X-Gitlab-Token: {SECRET}"]

    def run_compose() -> None:
        host.exec(["sh", "-c", script], cwd=checkout, timeout_s=120)

    def send_webhook() -> None:
        host.exec([*webhook, f"http://{WEBHOOK_ADDRESS}/sync/shop"])

    run_compose()
    (secret := directory / "secret").write_text(SECRET)
    cluster.dray("sync", "add", str(synced.directory), "--webhook-secret-file", str(secret))
    runs = []
    for _ in range(pushes):
        compose_s = measure_push(cluster, pulled, 8082, run_compose)
        dray_s = measure_push(cluster, synced, 8081, send_webhook)
        cluster.dray("sync", "run", "shop")  # waits for the end of the rollout
        runs.append({"compose_s": compose_s, "dray_s": dray_s, "excess_s": dray_s - compose_s})
    return runs


def main() -> int:
    """Measure and print; fail if the target is missed."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--pushes", type=int, default=5)
    pushes = parser.parse_args().pushes
    environment = about("git_build")
    with (
        Lab.up(1) as lab,
        tempfile.TemporaryDirectory() as directory,
        EtcdCluster(1, Path(directory), hosts=lab.hosts) as etcd,
    ):
        cluster = WebhookCluster(lab, etcd)
        cluster.init(lab.hosts[0])
        with running(cluster, lab.hosts, lab.hosts):
            runs = measure(cluster, Path(directory), pushes)
    print(json.dumps({**environment, **summary(runs, with_all=True)}, indent=2))
    return int(statistics.median(run["excess_s"] for run in runs) > EXCESS_S_MAX)


if __name__ == "__main__":
    sys.exit(main())
