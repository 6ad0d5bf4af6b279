"""Which volumes of a former node reach which mounts under Compose."""

from __future__ import annotations

from dray.cli.workflows.nodes.departure import locate_current_data
from dray.host.export.core import LeftVolume, plan_export
from dray.host.export.record import DepartureRecord, add_retired_paths
from dray.model import ContainerSpec, ImageOptions, Mount, MountKind, ProjectSpec, VolumeSpec
from dray.node.volumes.pool.host_records import DIRECTORIES_DIRECTORY, HostPathRecord, write_record
from dray.views import StorageAnswer, StoredVolume
from tests.support.builders import a_service

NAMED = Mount(MountKind.VOLUME, "data", "/data")


def bind(path):
    """Return a writable mount of a local path."""
    return Mount(MountKind.BIND, path, f"/mnt{path}")


def left(key, name="volume", used_unix_s=0.0):
    """Return a volume of the project."""
    return LeftVolume(name, "shop", key, f"/docker/{name}", used_unix_s)


def plan(mounts, *volumes, elsewhere=None, replicas=1):
    """Plan the export of one service to /srv/shop."""
    container = ContainerSpec(ImageOptions("db"), mounts=tuple(mounts))
    service = a_service("db", container=container, replicas=replicas)
    return plan_export(
        ProjectSpec("shop", (service,), volumes=(VolumeSpec("data", "shop_data"),)),
        "/srv/shop",
        [mount for mount in mounts if mount.kind is MountKind.BIND],
        volumes,
        existing_names=[volume.name for volume in volumes],
        nodes_by_source=elsewhere or {},
    )


def test_missing_stale_and_replicated_data_are_problems():
    """Compose would start empty, or on old data."""
    assert len(plan([NAMED, bind("/srv/shop/uploads")]).problems) == 2
    copy, replica = left("data", "shop_data", 2.0), left("data.replica", "shop_data.replica")
    assert not plan([NAMED], copy).problems
    assert "n2" in plan([NAMED], copy, elsewhere={"data": "n2"}).problems[0]
    planned = plan([NAMED], copy, replica)
    assert planned.problems
    assert planned.override == {"volumes": {"data": {"name": "shop_data.replica"}}}


def test_a_volume_goes_only_to_a_path_that_the_files_mount():
    """A part of it is enough inside the project, and `~/media` is found from any checkout."""
    mounts = [bind("/srv/shop/data/a"), bind("/root/media")]
    planned = plan(mounts, *map(left, ("./data", "../media", "./old", "../../etc", "../")))
    keys = {path: volume.key for path, volume in planned.paths.items()}
    assert keys == {"/srv/shop/data": "./data", "/root/media": "../media"}
    assert (planned.problems, len(planned.notes)) == ([], 3)


def test_the_last_used_anonymous_volume_of_a_single_replica_is_mounted():
    """It does not cover a mount that the file has added since."""
    volumes = (left("db.1.bbbbbb@/data", "new", 2.0), left("db.1.aaaaaa@/data", "old", 1.0))
    (mount,) = plan([], *volumes).override["services"]["db"]["volumes"]
    assert (mount["source"], mount["target"]) == ("new", "/data")
    assert not plan([], *volumes, replicas=2).override
    assert not plan([NAMED], *volumes).override


def test_data_is_elsewhere_unless_the_leaving_node_has_a_current_copy():
    """Host paths count too."""

    def stored(key, **changes):
        return StoredVolume(key, project="shop", key=key, generation=1, **changes)

    own = (stored("failed-over", is_stale=True), stored("global"), stored("here"))
    other = (stored("failed-over"), stored("global"), stored("here", is_stale=True))
    storage = {
        "n1": StorageAnswer(volumes=own, directories=(stored("/srv/shop/app.db"),)),
        "n2": StorageAnswer(volumes=other, directories=(stored("/srv/media"),)),
    }
    facts = locate_current_data(storage, "n1")
    assert facts.current_nodes == {"shop": {"failed-over": "n2", "/srv/media": "n2"}}
    assert facts.bind_paths == ["/srv/shop/app.db"]


def test_a_retired_path_is_a_problem_although_the_cluster_was_not_asked(tmp_path):
    """A worker has no user's credentials, and keeps its stale copy after a move."""
    for key in ("./moved", "./here"):
        path = HostPathRecord("shop", key, key, key, key, is_retired=key == "./moved")
        write_record(tmp_path / DIRECTORIES_DIRECTORY, path)
    add_retired_paths(record := DepartureRecord(), tmp_path)
    planned = plan([], left("./moved"), left("./here"), elsewhere=record.current_nodes["shop"])
    assert planned.problems == ["./moved: its current data is on another node"]
