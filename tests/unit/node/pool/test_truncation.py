"""A pool's file loses its end only when btrfs has confirmed that it no longer uses it."""

from __future__ import annotations

import contextlib
import errno
import os
from unittest.mock import Mock

import pytest

from dray.errors import FailedPrecondition
from dray.node.volumes.pool import btrfs, image, sizing
from dray.node.volumes.pool.sizing import Space

GIB = 1024**3
CONTENT = b"a" * 4096 + b"b" * 4096


@pytest.fixture
def file(tmp_path, monkeypatch):
    """Return a pool's file, which /dev/null stands in for as the loop device."""

    @contextlib.contextmanager
    def open_device(*_):
        with open(os.devnull, "rb") as device:
            yield device.fileno()

    monkeypatch.setattr(image, "_open_mounted_device", open_device)
    monkeypatch.setattr(image, "fcntl", Mock())
    monkeypatch.setattr(btrfs, "list_devices", Mock(return_value=[os.stat(os.devnull).st_rdev]))
    monkeypatch.setattr(btrfs, "shrink", Mock())
    monkeypatch.setattr(btrfs, "read_device_size", Mock(return_value=4096))
    (path := tmp_path / "pool.img").write_bytes(CONTENT)
    return path


def test_the_file_is_truncated_after_btrfs_has_left_its_end(file):
    """The file is still whole while btrfs moves its data."""
    sizes = []
    btrfs.shrink.side_effect = lambda *_: sizes.append(file.stat().st_size)
    image.shrink(file, file.parent, 4096)
    assert (sizes, file.read_bytes()) == ([8192], CONTENT[:4096])


def test_the_file_stays_whole_if_btrfs_keeps_its_size(file):
    """The request succeeds without an effect while a balance runs."""
    btrfs.read_device_size.return_value = 8192
    with pytest.raises(OSError, match=os.strerror(errno.EBUSY)):
        image.shrink(file, file.parent, 4096)
    assert file.read_bytes() == CONTENT


def test_the_file_stays_whole_if_the_pool_has_a_second_device(file):
    """The size that btrfs reports might be that of the other one."""
    btrfs.list_devices.return_value.insert(0, 7)
    with pytest.raises(FailedPrecondition):
        image.shrink(file, file.parent, 4096)
    assert file.read_bytes() == CONTENT
    btrfs.shrink.assert_not_called()


@pytest.mark.parametrize(("free_gib", "sizes"), [(20, [29 * GIB]), (0, [])])
def test_only_a_pool_with_space_to_return_is_shrunk(tmp_path, monkeypatch, free_gib, sizes):
    """Its disk is full in both cases."""
    space = Space(30 * GIB, free_gib * GIB, free_gib * GIB, 0)
    monkeypatch.setattr(sizing, "measure", lambda *_: space)
    monkeypatch.setattr(image, "shrink", Mock())
    sizing.shrink(tmp_path / "pool.img", tmp_path, None)
    assert [call.args[2] for call in image.shrink.call_args_list] == sizes
