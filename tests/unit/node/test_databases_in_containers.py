"""Finding databases in a container's writable layer, on real directories, and reporting them."""

import asyncio
import contextlib
import io
import os
import shutil
import tarfile
from dataclasses import replace

import pytest

from dray.errors import DeadlineExceeded, ResourceExhausted, Unavailable
from dray.model import ContainerSpec, ImageOptions, Mount, MountKind
from dray.node.runtime.setups import ContainerSetup
from dray.node.volumes.inventory import layers
from dray.node.volumes.inventory.layer_watcher import LayerWatcher
from dray.node.volumes.inventory.layers import find_layer_databases, scan_layer
from dray.views import ChangedFiles
from tests.support.builders import task_id

SQLITE = b"SQLite format 3\0orders"
BOLTDB = bytes(16) + b"\xed\xda\x0c\xed"
TASK = task_id(1)


class Engine:
    """One container, with the directories that containerd would give its layer and its image."""

    def __init__(self, root):
        self.upper, self.lower = root / "2/fs", root / "1/fs"
        self.upper.mkdir(parents=True)
        spec = ContainerSpec(ImageOptions("app"), mounts=(Mount(MountKind.BIND, "/a", "/m/a.db"),))
        directories = (str(self.upper), str(self.lower))
        self.setup = ContainerSetup("app", spec, container_id="c0ffee", layers=directories)
        self.error, self.now_s = None, 0.0

    def write(self, path, content=SQLITE, *, in_image=False):
        """Write a file of the container or its image."""
        file = (self.lower if in_image else self.upper) / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content)

    def hide_layers(self):
        """Act like a storage driver without overlayfs."""
        self.setup = replace(self.setup, layers=())

    def find(self):
        """Return the path and the engine of each database."""
        return [
            (item.path, item.engine) for item in asyncio.run(find_layer_databases(self, "c0ffee"))
        ]

    def monotonic_s(self):
        """Return the time that the test has set."""
        return self.now_s

    async def read_setup(self, _):
        """Return the only container."""
        return self.setup

    async def list_changed_paths(self, _):
        """List the writable layer, or fail."""
        if self.error:
            raise self.error
        paths = await asyncio.to_thread(lambda: list(self.upper.rglob("*")))
        return tuple(f"/{path.relative_to(self.upper)}" for path in paths)

    @contextlib.asynccontextmanager
    async def read_archive(self, _, path):
        """Give a path as a tar stream."""
        with tarfile.open(fileobj=(packed := io.BytesIO()), mode="w") as archive:
            await asyncio.to_thread(archive.add, f"{self.upper}{path}", "file")

        async def read():
            yield packed.getvalue()

        yield read()


@pytest.fixture
def engine(tmp_path):
    """Return an engine with an empty container."""
    return Engine(tmp_path)


@pytest.mark.parametrize("is_overlay", [True, False], ids=["overlay", "other driver"])
@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"www/orders": SQLITE}, ("/www/orders", "SQLite")),
        ({"default.etcd/db": BOLTDB}, ("/default.etcd/db", "BoltDB")),
        ({"pg/PG_VERSION": b"17", "pg/base/1/PG_VERSION": b"17"}, ("/pg", "PostgreSQL")),
        ({"mq/mnesia/schema": b"x"}, ("/mq", "RabbitMQ")),
        ({"srv/appendonly.aof": b"x"}, ("/srv", "Redis")),
        ({"tmp/kafka-logs/recovery-point-offset-checkpoint": b""}, ("/tmp/kafka-logs", "Kafka")),  # noqa: S108
        ({"a\x1b\udcff": SQLITE}, ("/a??", "SQLite")),
        ({"www/text.db": b"text", "srv/dump.rdb": b"x", "root/.erlang.cookie": b"x"}, None),
        ({"tmp/a.db": SQLITE, "root/.cache/x/a.db": SQLITE, "app/http_cache.db": SQLITE}, None),
        ({"m/a.db": SQLITE, "m/a.db-wal": b"rows"}, None),
    ],
)
def test_databases_count_but_not_caches_or_mounted_files(engine, is_overlay, files, expected):
    """Reading the directory and asking the engine give the same result."""
    for path, content in files.items():
        engine.write(path, content)
    if not is_overlay:
        engine.hide_layers()
    assert engine.find() == ([expected] if expected else [])


@pytest.mark.parametrize("written", ["geo.db", "geo.db-wal"])
def test_a_database_of_the_image_counts_only_once_it_is_written(engine, written):
    """Its rows may still be in the journal."""
    engine.write("geo.db", in_image=True)
    shutil.copy2(engine.lower / "geo.db", engine.upper)  # as overlayfs does when it is opened
    engine.write("geo.db-wal", b"")
    assert engine.find() == []
    engine.write(written, SQLITE + b"more")
    assert engine.find() == [("/geo.db", "SQLite")]


def test_links_and_pipes_are_not_opened(engine):
    """A container cannot make the node read the host's files, or hang."""
    engine.write("host.db", in_image=True)
    (engine.upper / "file").symlink_to(engine.lower / "host.db")
    (engine.upper / "directory").symlink_to(engine.lower)
    os.mkfifo(engine.upper / "pipe")
    assert engine.find() == []


def test_the_layers_of_containerd_come_from_the_containers_own_mounts(engine, tmp_path):
    """The mounts of a process in another container are not used."""
    engine.write("shop.db")
    engine.write("geo.db", in_image=True)
    shutil.copy2(engine.lower / "geo.db", engine.upper)
    engine.error, setup = Unavailable("the engine is down"), replace(engine.setup, layers=(), pid=7)
    (process := tmp_path / "7").mkdir()
    options = f"rw,lowerdir=0/fs:1/fs,upperdir={engine.upper},workdir=/w"
    (process / "mountinfo").write_text(f"9 8 0:5 / / rw master:1 - overlay overlay {options}\n")
    (process / "cgroup").write_text("0::/docker/c0ffee\n")
    scan = asyncio.run(scan_layer(engine, setup, str(tmp_path)))
    assert [database.path for database in scan.databases] == ["/shop.db"]
    (process / "cgroup").write_text("0::/docker/another\n")
    with pytest.raises(Unavailable):
        asyncio.run(scan_layer(engine, setup, str(tmp_path)))


def test_a_layer_that_is_not_read_to_its_end_is_unknown(engine, monkeypatch):
    """A limit or a timeout raises an error, and never means that there is no database."""
    engine.write("d/" * (layers.DEPTH_MAX + 1) + "shop.db")
    with pytest.raises(ResourceExhausted):
        engine.find()
    engine.hide_layers()
    engine.list_changed_paths = lambda _: asyncio.Event().wait()
    monkeypatch.setattr(layers, "SCAN_TIMEOUT_S", 0.01)
    with pytest.raises(DeadlineExceeded):
        engine.find()


def test_an_unchanged_layer_is_not_read_again(engine, monkeypatch):
    """The first write to an empty file counts as a change."""
    monkeypatch.setattr(layers, "_TIMESTAMP_STEP_NS", -(10**9))  # the files count as old
    engine.write("www/shop.db", b"")
    scan = asyncio.run(scan_layer(engine, engine.setup))
    assert scan.is_current()
    file = engine.upper / "www/shop.db"
    created_ns = file.stat().st_ctime_ns
    while file.stat().st_ctime_ns == created_ns:
        file.write_bytes(SQLITE)
    assert not scan.is_current()


def test_the_report_follows_the_container_and_survives_a_failed_scan(engine):
    """An inspection on request also updates the report."""
    engine.hide_layers()
    running = {TASK: "c0ffee"}
    watcher = LayerWatcher(engine, engine, lambda: running)
    asyncio.run(watcher.poll())
    assert watcher.report.tasks == ()
    engine.write("shop.db")
    found = asyncio.run(watcher.inspect(TASK))
    assert found.databases
    assert watcher.report.tasks == (found,)
    engine.error, engine.now_s = Unavailable("the engine is down"), 60.0
    asyncio.run(watcher.poll())
    assert watcher.report.tasks == (replace(found, problem="the engine is down"),)
    running.clear()
    asyncio.run(watcher.poll())
    assert watcher.report.tasks == ()


def list_files(engine):
    """Return the changed files of the only container."""
    return asyncio.run(layers.list_changed_files(engine, "c0ffee", asyncio.Semaphore()))


@pytest.mark.parametrize("is_overlay", [True, False], ids=["overlay", "other driver"])
def test_changed_files_are_listed_without_logs_caches_and_mount_points(engine, is_overlay):
    """A plugin is named by its directory, and Redis's dump counts, since it is written unasked."""
    kept = ["app/.secret_key", "data/dump.rdb", *(f"www/plugins/Map/{n}.php" for n in range(20))]
    dropped = ["var/log/a", "tmp/a", "root/.cache/a", "app/a.log.1", "app/a.pid", "etc/hosts"]
    for path in (*kept, *dropped, "m/a.db", "app/__pycache__/a.pyc", "root/.bash_history"):
        engine.write(path, b"x")
    if not is_overlay:
        engine.hide_layers()
    expected = ("/app/.secret_key", "/data/dump.rdb", "/www/plugins/Map/")
    assert list_files(engine) == ChangedFiles(expected, len(kept))


def test_a_file_that_was_only_copied_up_is_not_changed_but_a_link_is(engine):
    """Entry points `chown` whole trees. A link is not followed."""
    for name in ("same", "edited"):
        engine.write(name, in_image=True)
        shutil.copy2(engine.lower / name, engine.upper)
    engine.write("edited", b"other")
    (engine.upper / "link\n").symlink_to(engine.lower)
    os.mkfifo(engine.upper / "pipe")
    assert list_files(engine) == ChangedFiles(("/edited", "/link?"), 2)


def test_an_incomplete_list_of_files_says_so(engine, monkeypatch):
    """A limit, a failure or a timeout never reads as "no files"."""
    for name in "abc":
        engine.write(name)
    monkeypatch.setattr(layers, "CHANGED_FILES_MAX", 2)
    files = list_files(engine)
    assert (files.count, files.problem) == (2, "only the first 2 are read")
    engine.hide_layers()
    engine.error = Unavailable("the engine is down")
    assert list_files(engine) == ChangedFiles(problem="the engine is down")
    monkeypatch.setattr(layers, "LIST_TIMEOUT_S", 0.0)
    monkeypatch.setattr(engine, "list_changed_paths", lambda _: asyncio.Event().wait())
    assert "could not be read within" in list_files(engine).problem
