"""Images that are built beside the Compose file run on all nodes, by a registry or not."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.cluster import Cluster, cluster_on
from tests.lab.engine import STORES
from tests.lab.etcd import EtcdCluster
from tests.lab.fixtures import LabFactory
from tests.lab.registry import Registry

COMPOSE: Final = """
name: shop
x-service: &service
  build:
    context: {folder}
    dockerfile_inline: |
      FROM dray-test/busybox:1
      COPY word /word
      CMD ["sh", "-c", "trap exit TERM; while :; do sleep 1; done"]
  volumes: ["./motd:/etc/motd", "./key:/etc/key:ro", "./conf.d:/etc/conf.d:ro"]
  stop_grace_period: 1s
  deploy: {{replicas: 2, placement: {{max_replicas_per_node: 1}}, update_config: {{monitor: 0s}}}}
services:
  web: *service
  pushed:
    <<: *service
    image: {image}
"""


def words(cluster: Cluster, service: str) -> list[str]:
    """Return what the image of each replica says, and the files that are mounted in it."""
    read = ("cat", "/word", "/etc/motd", "/etc/key", "/etc/conf.d/more/a.conf")
    return [cluster.dray("exec", f"shop/{service}.{slot}", *read) for slot in (1, 2)]


@pytest.mark.timeout(300)
def test_up_sends_built_images_to_the_nodes_and_an_identical_rebuild_changes_nothing(
    cluster: Cluster, tmp_path: Path
) -> None:
    """Each node gets an image once; what was built or changed beside the file is a new revision.

    A build that comes to the same is none, whichever store the engines keep images in.
    """
    lab = cluster.lab
    first = lab.host(1)
    context = tmp_path / "context"
    context.mkdir()
    with Registry(tmp_path, lab=lab) as registry:
        file = tmp_path / "compose.yaml"
        file.write_text(COMPOSE.format(folder=context, image=registry.reference("pushed:1")))
        (tmp_path / "key").write_text(" private")
        (tmp_path / "key").chmod(0o400)
        (tmp_path / "conf.d" / "more").mkdir(parents=True)
        (tmp_path / "conf.d" / "more" / "a.conf").write_text(" conf")
        for word in ("one", "two"):
            (context / "word").write_text(word)
            (tmp_path / "motd").write_text(f" {word}")
            status, _, said = cluster.try_dray("up", "--build", "-f", str(file), on=first)
            assert status == 0, said
            assert said.count(" copied from host1 to host2 (") == 1
            assert " kB)" in said  # without busybox, which has 2 MB
            assert " sent to " not in said  # it was built on host1
            assert said.count("pushing ") == 1, said
            expected = [f"{word} {word} private conf"] * 2
            assert words(cluster, "web") == words(cluster, "pushed") == expected
            assert ("read-only: motd\n" in said) == (word == "one")
        for file_in_it in ("/etc/motd", "/etc/conf.d/new"):
            write = ("exec", "shop/web.1", "sh", "-c", f"echo x >{file_in_it}")
            status, _, said = cluster.try_dray(*write)
            assert status == 1, said
            assert "Read-only file system" in said
        for flags in ((), ("--build",)):
            _, out, said = cluster.try_dray("up", *flags, "-f", str(file), on=first)
            assert "sent to" not in said
            assert "copied from" not in said
            assert "pushing" not in said
            assert out.count("unchanged") == 2, out
        check_task_gets_its_image_back(cluster)


def check_task_gets_its_image_back(cluster: Cluster) -> None:
    """Remove a container and its image's name; its node then asks the leader for a copy."""
    host, labels = cluster.lab.host(2), ("dray.project=shop", "dray.service=web")
    (lost,) = host.containers(*labels)
    host.docker.images.remove(lost.attrs["Config"]["Image"], force=True)
    lost.remove(force=True)
    cluster.wait(lambda: bool(host.containers(*labels)), "it runs again")
    assert host.docker.images.get(lost.attrs["Config"]["Image"]).id == lost.attrs["Image"]


REBUILT: Final = """
name: shop
services:
  web:
    image: rebuilt:1
    pull_policy: never
    init: true
    restart: unless-stopped
    deploy:
      placement: {constraints: [node.hostname == host1]}
      update_config: {order: stop-first, failure_action: rollback, monitor: 2s}
      rollback_config: {monitor: 0s}
    depends_on: {migrate: {condition: service_completed_successfully}}
    volumes: ["log:/log:ro"]
  migrate:
    image: rebuilt:1
    pull_policy: never
    command: sh -c 'echo $$WORD >/log/word'
    volumes: ["log:/log"]
    deploy: {placement: {constraints: [node.hostname == host1]}}
volumes: {log: {}}
"""


@pytest.mark.timeout(600)  # the first run on a machine makes the roots
@pytest.mark.parametrize("store", STORES)
def test_a_rollback_returns_to_the_image_from_before_a_docker_build(
    lab_factory: LabFactory, tmp_path: Path, store: str
) -> None:
    """A server's script builds the same tag for each release, and prunes the untagged images."""
    lab = lab_factory(1, **STORES[store])
    with (
        EtcdCluster(1, tmp_path, hosts=lab.hosts) as etcd,
        cluster_on(lab, etcd, lab.hosts, lab.hosts) as cluster,
    ):
        check_rollbacks(cluster, tmp_path, store)


def check_rollbacks(cluster: Cluster, tmp_path: Path, store: str) -> None:
    """Deploy several builds of one tag, and return to earlier ones."""
    host, file = cluster.lab.host(1), tmp_path / "compose.yaml"
    file.write_text(REBUILT)

    def deploy(word: str, command: str = "sleep 1d") -> int:
        text = f"FROM dray-test/busybox:1\nENV WORD={word}\nCMD {command}\n"
        host.docker.images.build(fileobj=io.BytesIO(text.encode()), tag="rebuilt:1", rm=True)
        status, _, _ = cluster.try_dray("compose", "-f", str(file), "up", "-d", on=host)
        host.docker.images.prune()
        return status

    def read_words() -> list[str]:
        """Return the build that serves, and the one whose migration ran last."""
        return cluster.dray("exec", "shop/web", "sh", "-c", "echo $WORD; cat /log/word").split()

    assert (deploy("one"), deploy("two"), read_words()) == (0, 0, ["two", "two"])
    (container,) = host.containers("dray.project=shop", "dray.service=web")
    tag, _, content = container.attrs["Config"]["Image"].partition("-compose-dray-")
    assert (tag, bool(content)) == ("rebuilt:1", store == "containerd")
    cluster.dray("revert", "-p", "shop")
    assert read_words() == ["one", "one"]
    cluster.dray("compose", "-f", str(file), "up", "-d", on=host)  # the tag still names "two"
    assert read_words() == ["one", "one"]
    assert (deploy("three", "exit 1"), read_words()) == (1, ["one", "three"])
    cluster.dray("revert", "shop/web", "2")
    assert read_words()[0] == "two"
    cluster.dray("stop", "shop/web")
    assert (deploy("four"), read_words()) == (0, ["four", "four"])
    running = host.containers("dray.project=shop", "dray.service=web")
    cluster.dray("compose", "-f", str(file), "up", "-d", on=host)
    assert host.containers("dray.project=shop", "dray.service=web") == running
    cluster.dray("revert", "shop/web")
    assert read_words()[0] == "two"
