"""Real engines: the leader removes only replaceable images, and the engine's log limit stays."""

from __future__ import annotations

import io
from pathlib import Path

import pytest

from tests.e2e.cluster import Cluster, running
from tests.lab import Host, Lab
from tests.lab.etcd import EtcdCluster
from tests.lab.registry import Registry

COMPOSE = """
name: shop
services:
  web: {{image: "{image}", command: [sleep, 1d], stop_grace_period: 0s}}
"""


class EagerCluster(Cluster):
    """A cluster to which every disk is too full."""

    def scheduler_flags(self, host: Host) -> tuple[str, ...]:
        """Add the threshold."""
        return (*super().scheduler_flags(host), "--image-cleanup-percent", "0")


@pytest.mark.timeout(400)
def test_only_an_unused_image_of_a_registry_is_removed(tmp_path: Path) -> None:
    """Those of a task, an earlier revision, another container and a local build stay."""
    with (
        Lab.up(1, engine={"log-opts": {"max-size": "3m"}}) as lab,
        EtcdCluster(1, tmp_path, hosts=lab.hosts) as etcd,
        Registry(tmp_path / "registry", lab=lab) as registry,
    ):
        (host,) = lab.hosts
        images = {"built": "built:1"}
        for name in ("built", "old", "new", "foreign", "unused"):  # the newest is removed last
            dockerfile = f"FROM dray-test/busybox:1\nLABEL name={name}\n"
            host.docker.images.build(
                fileobj=io.BytesIO(dockerfile.encode()), tag=f"{name}:1", rm=True
            )
            if name != "built":
                images[name] = registry.push(host.docker, f"{name}:1")
                if name != "unused":
                    host.docker.containers.create(images[name], "true", name=name)
                host.docker.images.remove(f"{name}:1")
        host.docker.containers.create(images["unused"], "true", name="unused")

        def list_present() -> set[str]:
            return {image.labels.get("name") for image in host.docker.images.list()} - {None}

        cluster = EagerCluster(lab, etcd)
        cluster.init(host)
        with running(cluster, lab.hosts, lab.hosts):
            for name in ("old", "new"):
                cluster.up(COMPOSE.format(image=images[name]))
            for name in ("old", "new", "unused"):
                host.docker.containers.get(name).remove()
            cluster.wait(lambda: "unused" not in list_present(), "it is removed", deadline_s=200)
            assert list_present() == {"built", "old", "new", "foreign"}
            (task,) = host.containers()
            assert task.attrs["HostConfig"]["LogConfig"]["Config"] == {"max-size": "3m"}
