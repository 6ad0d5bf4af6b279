"""What earlier releases stored in etcd, on nodes and on containers still reads the same."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Final

import pytest

from tests.compatibility import stored_data_reader

RELEASES: Final = sorted(Path(__file__).parent.glob("format_*"))


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
def test_data_of_earlier_releases_reads_unchanged(release: Path) -> None:
    """Every record, file and label means what the release that wrote it took it to mean."""
    then = json.loads((release / "read.json").read_text())
    now = json.loads(
        json.dumps(stored_data_reader.read(json.loads((release / "stored.json").read_text())))
    )
    assert len(then) > 30
    assert list(stored_data_reader.changed(then, now, "")) == []


def test_a_removed_or_changed_field_is_detected() -> None:
    """A field that is gone, or that means something else, is named; a new one is not."""
    then = {"a": [{"b": 1, "c": 2}]}
    assert list(stored_data_reader.changed(then, {"a": [{"b": 1, "c": 2, "new": 0}]}, "")) == []
    assert list(stored_data_reader.changed(then, {"a": [{"b": 3}]}, "")) == [
        ".a[0].b was 1 and is 3",
        ".a[0].c was 2 and is 'nothing'",
    ]
