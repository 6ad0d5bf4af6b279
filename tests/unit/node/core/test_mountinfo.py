"""The kernel's mount table is parsed whatever its paths contain."""

from __future__ import annotations

import pytest

from dray.node.core.mountinfo import MountPoint, find_root_layers, parse_mountinfo


def test_fields_are_unescaped_and_malformed_lines_are_skipped():
    """A path may contain a carriage return, an option a comma, and the source may be empty."""
    text = "36 35 0:9 /a\\040b /c\rd\\134040 rw shared:1 master:2 - tmpfs  rw,x=1\\0542\n37 - x\n"
    assert parse_mountinfo(text) == [
        MountPoint("36", "35", "0:9", "/a b", "/c\rd\\040", "tmpfs", "", ("rw", "x=1,2"))
    ]


@pytest.mark.parametrize(
    ("path", "options", "layers"),
    [
        ("/", "lowerdir=/l1:/l2,upperdir=/my\\040disk/u,workdir=/w", ("/my disk/u", "/l1", "/l2")),
        ("/", "lowerdir+=/l1,upperdir=/u", ("/u",)),
        ("/", "lowerdir=/l1:/l2", ()),
        ("/", "lowerdir=l1,upperdir=relative", ()),
        ("/nested", "lowerdir=/l1,upperdir=/u", ()),
    ],
)
def test_the_layers_are_those_of_a_writable_overlay_at_the_root(path, options, layers):
    """A relative upper directory cannot be located."""
    assert find_root_layers(f"9 8 0:5 / {path} rw - overlay overlay rw,{options}\n") == layers
