"""Local directories become volumes and read-only trees, on real engines."""

from __future__ import annotations

import os

import pytest

COMPOSE = """
name: dirs
x-idle: &idle
  image: dray-test/busybox:1
  init: true
  command: [sleep, "9999"]
  deploy: {placement: {constraints: [node.hostname == host2]}, update_config: {monitor: 0s}}
services:
  app:
    <<: *idle
    user: "2000"
    volumes: ["./data:/data", "./src/large:/src/large:ro", "./new:/new"]
  web: {<<: *idle, volumes: ["./data/www:/www:ro"]}
"""


@pytest.mark.timeout(300)
def test_a_directory_keeps_local_edits_and_what_containers_wrote(cluster, tmp_path):
    """A child's mount sees the parent's files, and `down --volumes` keeps them."""
    files = {"compose.yaml": COMPOSE, "data/www/page": "one", "src/large": "x" * 600_000}
    files["new/.gitkeep"] = ""  # the hosts see it too, and must not take it for their data
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    for path in (tmp_path, *tmp_path.rglob("*")):  # as on a Mac
        os.chown(path, 501, 20)
    up = ("up", "-f", str(tmp_path / "compose.yaml"))
    read = ("exec", "dirs/web", "cat", "/www/page", "/www/upload")
    cluster.dray(*up)
    cluster.dray(
        "exec", "dirs/app", "sh", "-c", "wc -c </src/large >/data/www/upload && touch /new/a"
    )
    assert not (tmp_path / "data/www/upload").exists()
    (tmp_path / "data/www/page").write_text("two ")
    assert "dirs/web unchanged" in cluster.dray(*up)
    assert cluster.dray(*read) == "two 600000\n"
    # Its engine may have no subpaths: the container must still hold the volume, and not see it.
    [volume] = (v for v in cluster.json("volume", "ls", "-p", "dirs") if v["key"] == "./data")
    assert "dirs/web.1" in str(volume)
    assert not cluster.dray("exec", "dirs/web", "find", "/dev", "-name", "page")
    cluster.dray("down", "-p", "dirs", "--volumes")
    cluster.dray(*up)
    assert cluster.dray(*read) == "two 600000\n"
    cluster.dray("down", "-p", "dirs")
    for key in ("./data", "./new"):
        cluster.dray("volume", "rm", f"dirs/{key}", "--yes")
