"""Pruning selects only unused images and volumes, and volume names resolve."""

from __future__ import annotations

import pytest

from dray.cli.core.storage_pruning import find_volumes_by_name, list_node_volumes, plan_prune
from dray.cli.views.storage import DiskUsageView, ImagesView, VolumesView, prune_lines
from dray.images import full_name
from dray.views import StorageAnswer, StoredImage, StoredVolume

MB = 1_048_576
USED = StoredImage("sha256:a1", ("web:2",), size_bytes=90 * MB, shared_bytes=40 * MB, containers=1)
OLD = StoredImage("sha256:b2", ("web:1",), size_bytes=60 * MB, shared_bytes=40 * MB)
LOST = StoredImage("sha256:c3", (), ("web@sha256:c3",), size_bytes=70 * MB, shared_bytes=40 * MB)
BARE = StoredImage("sha256:d4", size_bytes=MB)
IMAGES = (USED, OLD, LOST, BARE)


@pytest.mark.parametrize(
    ("short", "full"),
    [
        ("nginx", "nginx:latest"),
        ("docker.io/library/nginx:1.29", "nginx:1.29"),
        ("localhost:5000/web", "localhost:5000/web:latest"),
        ("web:1@sha256:c3", "web@sha256:c3"),
    ],
)
def test_short_image_names_expand_to_full_references(short: str, full: str) -> None:
    """Engines and files write the same name in several ways."""
    assert full_name(short) == full


def test_only_untagged_unused_images_are_pruned_by_default() -> None:
    """A tag means that somebody may want it; what a container has stays in any case."""
    nodes = {"n1": StorageAnswer(IMAGES, build_cache_bytes=5 * MB), "n2": StorageAnswer((USED,))}
    (prune,) = plan_prune(nodes, (), is_all=False)
    assert (prune.node, prune.image_references) == ("n1", ("web@sha256:c3", "sha256:d4"))
    assert prune.freed_bytes_min == (30 + 1 + 5) * MB


def test_images_of_current_and_rollback_revisions_are_not_pruned() -> None:
    """Also the images of revisions that they can go back to, by tag or digest."""
    nodes = {"n1": StorageAnswer(IMAGES)}
    (prune,) = plan_prune(nodes, ("docker.io/library/web:1",), is_all=True)
    assert prune.images == (LOST, BARE)
    (prune,) = plan_prune(nodes, ("web:3@sha256:c3",), is_all=True)
    assert prune.images == (OLD, BARE)


def test_the_prompt_names_every_image_that_would_be_removed() -> None:
    """Old builds must not hide an image that the user built and cannot pull again."""
    tags = [*(f"web:{number}" for number in range(30)), "tool:1"]
    images = tuple(StoredImage(f"sha256:{tag}", (tag,)) for tag in tags)
    (prune,) = plan_prune({"n1": StorageAnswer(images)}, (), is_all=True)
    assert [line.strip() for line in prune_lines(prune)] == ["n1: 31 images", *tags]


def test_a_volume_is_found_by_its_compose_or_docker_name() -> None:
    """That of its file and Docker's; volumes of others have only the latter."""
    ours, theirs = StoredVolume("shop_data", project="shop", key="data"), StoredVolume("data")
    nodes = {"n1": StorageAnswer(volumes=(ours, theirs)), "n2": StorageAnswer(volumes=(ours,))}
    for name in ("shop/data", "shop_data"):
        assert find_volumes_by_name(name, nodes) == [("n1", ours), ("n2", ours)]
    assert find_volumes_by_name("data", nodes) == [("n1", theirs)]


def test_an_image_on_several_nodes_has_one_row_and_shared_layers_count_once() -> None:
    """And in sums its layers count once, as they do on the disk."""
    nodes = {"n1": StorageAnswer((USED, OLD)), "n2": StorageAnswer((USED,))}
    rows = ImagesView(nodes, 0.0).table().rows
    assert [(row[0], row[4], row[5]) for row in rows] == [
        ("web:1", "n1", ""),
        ("web:2", "all 2", "2"),
    ]
    total = DiskUsageView(nodes).table().rows[-1]
    assert total == ("all", "200 MiB in 3", "20.0 MiB", "0 B in 0 volumes", "0 B")


def test_only_unused_anonymous_volumes_are_pruned_and_only_on_request() -> None:
    """Named volumes stay, and so do those that dray did not create."""
    left = StoredVolume("a" * 64, project="shop", key="db.1.x7k2mq@/data", size_bytes=MB)
    used = StoredVolume("b", project="shop", key="db.1.p4r5st@/data", users=("shop/db.1",))
    others = (StoredVolume("shop_data", project="shop", key="data"), StoredVolume("c" * 64))
    nodes = {"n1": StorageAnswer(volumes=(left, used, *others))}
    assert plan_prune(nodes, (), is_all=True) == []
    (prune,) = plan_prune(nodes, (), is_all=False, with_volumes=True)
    assert (prune.volumes, prune.freed_bytes_min) == ((left,), MB)
    assert "    shop/db.1.x7k2mq@/data" in prune_lines(prune)
    assert left in [placed.volume for placed in list_node_volumes(nodes)]


def test_an_anonymous_volume_left_by_a_failover_is_marked() -> None:
    """Otherwise it looks like a second row for the replica's volume. A slot is named once."""
    old = StoredVolume("a", project="shop", key="db.1.aaaaaa@/data")
    new = StoredVolume("b", project="shop", key="db.1.bbbbbb@/data", users=("shop/db.1",) * 2)
    stopped = StoredVolume("c", project="shop", key="db.2.cccccc@/data")
    nodes = {"n1": StorageAnswer(volumes=(old, stopped)), "n2": StorageAnswer(volumes=(new,))}
    assert [row[-1] for row in VolumesView(list_node_volumes(nodes), 0.0).table().rows] == [
        "left behind: shop/db.1 uses another volume on n2",
        "shop/db.1",
        "",
    ]
