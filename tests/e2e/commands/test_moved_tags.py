"""An unchanged tag costs no download from its registry, and a build follows a base that moves."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.cluster import DRAY, cluster_on
from tests.lab.engine import STORES
from tests.lab.etcd import EtcdCluster
from tests.lab.fixtures import LabFactory
from tests.lab.registry import Registry

COMPOSE: Final = """
name: shop
x-service: &service
  command: sleep 1d
  init: true
  deploy: {{update_config: {{monitor: 0s}}}}
services:
  pulled: {{<<: *service, image: "{base}", pull_policy: always}}
  built: {{<<: *service, build: {{context: app}}}}
"""


@pytest.mark.timeout(600)  # the first run on a machine makes the roots
@pytest.mark.parametrize("store", STORES)
def test_tags_and_base_images_are_checked_without_downloads_and_followed_when_they_move(
    lab_factory: LabFactory, tmp_path: Path, store: str
) -> None:
    """A dry run leaves the node's tag as it is."""
    lab = lab_factory(2, **STORES[store])
    (host, client), file = lab.hosts, str(tmp_path / "compose.yaml")
    with (
        Registry(tmp_path, lab=lab) as registry,
        EtcdCluster(1, tmp_path, hosts=[host]) as etcd,
        cluster_on(lab, etcd, [host], [host]) as cluster,
    ):
        base = registry.reference("base:1")

        def publish(word: str) -> None:
            text = f"FROM dray-test/busybox:1\nRUN echo {word} >/word\n"
            host.docker.images.build(fileobj=io.BytesIO(text.encode()), tag="made:1", rm=True)
            registry.push(host.docker, "made:1", "base:1")

        def deploy(*flags: str) -> None:
            """Build on the node's engine; only the other host is sure to have Docker's CLI."""
            environment = {**cluster.access, "DOCKER_HOST": host.docker_url}
            client.exec([*DRAY, "up", *flags, "-f", file], environment=environment)

        def check() -> tuple[str, str]:
            """Return the status of the base and that of the pulled service."""
            built, pulled = cluster.json("pull", "--dry-run", "-f", file)
            return built["base"]["status"], pulled["status"]

        publish("one")
        old = host.docker.images.get(base)
        old.tag("old:1")
        (tmp_path / "app").mkdir()
        (tmp_path / "app/Dockerfile").write_text(f"FROM {base}\nCOPY Dockerfile /\n")
        Path(file).write_text(COMPOSE.format(base=base))
        deploy()
        assert check() == ("current", "current")

        downloads = registry.count_manifest_downloads()
        assert check() == ("current", "current")
        cluster.dray("pull", "-f", file)
        deploy("--pull")
        deploy()
        assert registry.count_manifest_downloads() == downloads > 0

        publish("two")
        old.tag(base)
        assert check() == ("moved", "moved")
        assert host.docker.images.get(base).id == old.id

        for flags in (("--pull",), ()):  # the next build does not return to the old base
            deploy("--build", *flags)
            assert cluster.dray("exec", "shop/built", "cat", "/word") == "two\n"
        assert check() == ("current", "current")
