"""Runs a program that dray does not recognize on a share, and disturbs its deployments.

It is a project of its own, so that its outages excuse nothing in the shop.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from benchmarks.soak.cluster import Cluster
from benchmarks.soak.timeline import JOURNAL
from tests.lab.host import Host
from tests.lab.images import BUSYBOX
from tests.lab.volume_plugin import serve_volume_plugin

_DELAY_S_MAX: Final = 3.0  # about as long as a deployment takes to stop the old container
# After `wait`, the next command meets the container that the deployment has just stopped.
_SEQUENCES: Final = (
    *(("restart",), ("stop", "start"), ("kill", "start")),
    *(("wait", "start"), ("wait", "restart")),
)
# It asks for an overlap, and goes on writing for a second after its stop signal.
_FILE: Final = """\
name: {name}
services:
  {name}:
    image: {image}
    restart: unless-stopped
    command: [sh, -c, "trap 'sleep 1; exit' TERM; while :; do date >>/data/log; sleep 0.5; done"]
    labels: {{shop.release: "{name}-{release}"}}
    volumes: ["data:/data"]
    deploy: {{update_config: {{order: start-first, failure_action: continue, monitor: 0s}}}}
    x-dray: {{failover_delay: 0s}}
volumes:
  data: {{driver: share}}
"""


@contextlib.contextmanager
def running_journal(cluster: Cluster) -> Iterator[None]:
    """Deploy the journal, and serve its share until the end of the block."""
    with serve_volume_plugin(cluster.hosts, "share", "global"):
        cluster.require("up", "-f", str(_write_file(cluster, "1")))
        yield


def disturb_deployment(
    cluster: Cluster, host: Host, container: str, release: int, rng: random.Random
) -> str:
    """Run plain `docker` commands on the old container during an update; return which ones."""
    commands = rng.choice(_SEQUENCES)
    up = ("up", "-f", str(_write_file(cluster, f"{release}a")), "--timeout", "30s")
    with ThreadPoolExecutor(1) as pool:
        deployment = pool.submit(cluster.dray, *up)
        for command in commands:
            cluster.sleep(0 if "wait" in commands else rng.uniform(0, _DELAY_S_MAX))
            # The container may be gone by now, and a deployment that fails does not stop it.
            host.exec(["timeout", "30", "docker", command, container], check=False)
        deployment.result()
    _write_file(cluster, f"{release}b")
    cluster.dray(*up)  # an undisturbed update, which also starts what the commands left stopped
    return " and ".join(commands)


def _write_file(cluster: Cluster, release: str) -> Path:
    path = cluster.home / JOURNAL / "compose.yaml"
    path.parent.mkdir(exist_ok=True)
    path.write_text(_FILE.format(name=JOURNAL, image=BUSYBOX.reference, release=release))
    return path
