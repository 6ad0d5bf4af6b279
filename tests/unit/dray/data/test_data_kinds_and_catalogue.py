"""The kinds of data, and the catalogue that the client and the nodes share."""

import pytest

from dray.data.backups import find_source_problem
from dray.data.catalogue import NETWORK_FILE_SYSTEMS, STORES, is_directory_marker
from dray.data.databases import has_database_files, is_disposable
from dray.data.kinds import DataKind, classify_mount
from dray.data.replication import find_replication_obstacle
from dray.model import (
    ContainerSpec,
    EnvVar,
    ImageOptions,
    LocalDirectory,
    Mount,
    MountKind,
    VolumeSpec,
)
from dray.node.volumes.inventory.files import read_contents


def mounting(**options):
    """Return the fields of a volume that mounts a device."""
    return {"driver_opts": tuple({"device": "/x", **options}.items())}


@pytest.mark.parametrize(
    ("fields", "kind", "is_pinned"),
    [
        ({}, DataKind.NAMED_VOLUME, True),
        ({"local": LocalDirectory()}, DataKind.LOCAL_DIRECTORY, True),
        ({"external": True}, DataKind.EXTERNAL_VOLUME, False),
        ({"driver": "rclone"}, DataKind.PLUGIN_VOLUME, False),
        (mounting(o="ro,rbind"), DataKind.BOUND_VOLUME, True),
        (mounting(type="ext4"), DataKind.DEVICE_VOLUME, True),
        (mounting(type="tmpfs"), DataKind.TMPFS_VOLUME, True),
        *((mounting(type=t), DataKind.NETWORK_VOLUME, False) for t in sorted(NETWORK_FILE_SYSTEMS)),
    ],
)
def test_placement_backups_and_replication_agree_on_a_volume(fields, kind, is_pinned):
    """Exactly the managed kinds can be replicated; a bound directory can be backed up too."""
    volume = VolumeSpec("data", "shop_data", **fields)
    assert classify_mount(Mount(MountKind.VOLUME, "data", "/data"), volume) is kind
    assert kind.pins_service == is_pinned
    can_be_backed_up = kind.is_managed or kind is DataKind.BOUND_VOLUME
    assert (find_source_problem("data", volume) is None) == can_be_backed_up
    assert (find_replication_obstacle(volume) is None) == kind.is_managed


@pytest.mark.parametrize(
    ("mount", "kind"),
    [
        (Mount(MountKind.BIND, "/srv/data", "/x"), DataKind.HOST_PATH),
        (Mount(MountKind.BIND, "/etc/localtime", "/x"), DataKind.SYSTEM_PATH),
        (Mount(MountKind.VOLUME, "", "/x"), DataKind.ANONYMOUS_VOLUME),
        (Mount(MountKind.TMPFS, "", "/x"), DataKind.TMPFS),
        (Mount(MountKind.TMPFS, "", "/x", files_digest="a"), DataKind.READ_ONLY_FILES),
    ],
)
def test_a_mount_without_a_declared_volume_has_a_kind(mount, kind):
    """Of these, only a host path names data."""
    assert classify_mount(mount) is kind
    assert kind.is_named_data == (kind is DataKind.HOST_PATH)


@pytest.mark.parametrize(("store", "marker"), [(s.name, m) for s in STORES for m in s.markers])
def test_the_client_and_the_nodes_recognize_the_same_directories(tmp_path, store, marker):
    """Each marker keeps a directory from being sent, and names its store on a node."""
    (tmp_path / marker).touch()
    assert is_directory_marker(marker)
    assert read_contents(str(tmp_path)).database == store


def test_an_embedded_store_does_not_hide_a_database_server(tmp_path):
    """The check for a second server needs the server's directory."""
    (tmp_path / "MANIFEST-000001").touch()
    (tmp_path / "pg").mkdir()
    (tmp_path / "pg/PG_VERSION").touch()
    assert read_contents(str(tmp_path)).database_directory == "pg"


@pytest.mark.parametrize(
    ("command", "path", "expected"),
    [
        ("nginx", "/var/cache/nginx", True),
        ("app", "/app/node_modules/", True),
        ("mosquitto", "/mosquitto/log", True),
        ("redis", "/data", True),
        ("redis --appendonly yes", "/data", False),
        ("redis --save 60 1", "/data", False),
        ("gitea", "/data", False),
        ("wordpress", "/var/www/html", False),
        ("kafka", "/opt/kafka/logs", False),
        ("bind9", "/var/cache/bind", False),
        ("app", "/runner", False),
    ],
)
def test_only_known_caches_logs_and_temporary_paths_are_disposable(command, path, expected):
    """Some programs keep their data under such names."""
    image, *options = command.split()
    assert (
        is_disposable(ContainerSpec(ImageOptions(image), command=tuple(options)), path) == expected
    )


@pytest.mark.parametrize(
    ("image", "has_volume"),
    [
        ("postgres:18", True),
        ("postgis/postgis", True),
        ("pgvector/pgvector:pg17", True),
        ("timescale/timescaledb", True),
        ("timescale/timescaledb-ha", False),
        ("mysql", True),
        ("mariadb", True),
        ("percona/percona-server", True),
        ("mongo", True),
        ("rabbitmq:4-management", True),
        ("clickhouse", True),
        ("clickhouse/clickhouse-server", True),
        ("elasticsearch:9.2.0", False),
        ("redis:8", False),
        ("valkey/valkey", False),
    ],
)
def test_an_image_with_a_volume_has_data_without_a_mount(image, has_volume):
    """As their Dockerfiles say. Two such containers must not run on one anonymous volume."""
    assert has_database_files(ContainerSpec(ImageOptions(image))) is has_volume


@pytest.mark.parametrize(("flags", "expected"), [("--save 60 1", False), ("--port 1", True)])
def test_valkey_also_takes_its_options_from_a_variable(flags, expected):
    """Its entry point appends them to the command."""
    variables = (EnvVar("VALKEY_EXTRA_FLAGS", flags),)
    container = ContainerSpec(ImageOptions("valkey/valkey"), environment=variables)
    assert is_disposable(container, "/data") is expected
