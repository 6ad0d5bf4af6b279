"""An unreadable path is an error, and is neither deleted nor taken for a missing one."""

import errno
import os

import pytest

from dray.deploy.files import FileSelection, build_load_request
from dray.errors import FailedPrecondition, UsageError
from dray.files import DiskFiles
from dray.host.layout import HostLayout
from dray.host.store.members import has_etcd_data
from dray.node.volumes.pool.pool import SNAPSHOT_RECORD, _list_leftovers
from dray.utils import strict_path

TESTS = (strict_path.exists, strict_path.lexists, strict_path.isdir, strict_path.isfile)


@pytest.fixture
def damage(monkeypatch):
    """Give a function that makes everything below a path fail as on a broken disk."""
    damaged = []

    def wrap(function):
        def fail_or_call(path=".", **options):
            if str(path).startswith(tuple(damaged)):
                raise OSError(errno.EIO, os.strerror(errno.EIO), str(path))
            return function(path, **options)

        return fail_or_call

    for name in ("stat", "lstat", "listdir", "scandir"):
        monkeypatch.setattr(os, name, wrap(getattr(os, name)))
    return lambda path: damaged.append(str(path))


@pytest.mark.parametrize("name", ["file", "directory", "missing", "file/x", "link", "loop", "\0"])
def test_readable_paths_give_the_results_of_os_path(tmp_path, name):
    """Dangling links, loops and impossible names count as absent."""
    (tmp_path / "file").touch()
    (tmp_path / "directory").mkdir()
    (tmp_path / "link").symlink_to("missing")
    (tmp_path / "loop").symlink_to("loop")
    for test in TESTS:
        assert test(tmp_path / name) == getattr(os.path, test.__name__)(tmp_path / name)


@pytest.mark.parametrize("pattern", ["*", "*/*.json", "a/*", "missing/*", "*/*/*"])
def test_readable_paths_give_the_matches_of_pathlib(tmp_path, pattern):
    """Hidden files match too."""
    for name in ("a/1.json", "a/.2.json", "b/c/3", "file"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    assert sorted(strict_path.glob(tmp_path, pattern)) == sorted(tmp_path.glob(pattern))


@pytest.mark.parametrize("test", TESTS)
def test_an_unreadable_path_is_an_error(tmp_path, damage, test):
    """The message names the cause."""
    damage(tmp_path)
    with pytest.raises(FailedPrecondition, match="Input/output error"):
        test(tmp_path)


def test_an_unreadable_snapshot_is_no_leftover(tmp_path, damage):
    """The other leftovers are still found."""
    for name in ("staging", "snapshots/db/unreadable", "snapshots/db/half-removed"):
        (tmp_path / name).mkdir(parents=True)
    damage(tmp_path / "snapshots/db/unreadable" / SNAPSHOT_RECORD)
    assert _list_leftovers(tmp_path) == [tmp_path / "snapshots/db/half-removed"]


def test_unreadable_etcd_data_is_not_taken_for_none(tmp_path, damage):
    """Otherwise an interrupted restore would delete it."""
    layout = HostLayout(tmp_path)
    damage(layout.etcd_data_directory)
    with pytest.raises(FailedPrecondition):
        has_etcd_data(layout)


def test_an_unreadable_env_file_is_not_left_out(tmp_path, damage):
    """Otherwise the project would get empty variables."""
    (tmp_path / "compose.yaml").touch()
    damage(tmp_path / ".env")
    with pytest.raises(FailedPrecondition, match=r"cannot read .*\.env"):
        build_load_request(FileSelection(), {}, str(tmp_path), DiskFiles())


def test_another_users_directory_has_no_compose_file(tmp_path, damage):
    """Commands then go on without a file."""
    damage(f"{tmp_path}/")
    with pytest.raises(UsageError) as raised:
        build_load_request(FileSelection(), {}, str(tmp_path), DiskFiles())
    assert raised.value.context == {"missing": "file"}
