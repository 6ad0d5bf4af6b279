"""Versions of dray and etcd are compared by their release numbers."""

from __future__ import annotations

import pytest

from dray.cluster.upgrade_rules import parse_release


@pytest.mark.parametrize(
    ("version", "release"),
    [
        ("0.2.0.dev0+20270109.904913595", (0, 2, 0)),
        ("0.10.0rc1", (0, 10, 0)),
        ("3.6.0-alpha.0", (3, 6, 0)),
        ("3.5.16-vendor", (3, 5, 16)),
        ("not_decided", ()),
        ("", ()),
    ],
)
def test_suffixes_are_ignored_and_an_unknown_version_has_no_numbers(version, release):
    """Builds between two releases are equal, so an upgrade may go from any of them to any other."""
    assert parse_release(version) == release
