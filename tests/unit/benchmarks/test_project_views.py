"""The comparison of whole projects excuses only what read-only copies are known to change."""

import pytest

from benchmarks.compatibility.projects.views import Targets, compare_views

TARGETS = {"web": Targets(("/conf", "/conf/data"), (), (), read_only=("/conf",))}
FILE = "-rw-r--r-- 1000:1000 0a"


@pytest.mark.parametrize(
    ("path", "expected", "actual", "counts"),
    [
        ("/conf/a", FILE, FILE, (0, 0)),
        ("/conf/a", FILE, "-r--r--r-- 1000:1000 0a", (0, 1)),
        ("/conf", "drwxr-xr-x 1000:1000", "drwxr-xr-x 0:0", (0, 1)),
        ("/conf", "drwx------ 1000:1000", "drwxr-xr-x 0:0", (1, 0)),
        ("/conf/a", FILE, "-r--r--r-- 1000:1000 0b", (1, 0)),
        ("/conf/a", FILE, "-r--r--r-- 0:0 0a", (1, 0)),
        ("/conf/a", FILE, None, (1, 0)),
        ("/conf/written-by-web", None, FILE, (1, 0)),
        ("/conf/data/a", FILE, "-r--r--r-- 1000:1000 0a", (1, 0)),
    ],
)
def test_differences_are_counted_once_by_their_kind(path, expected, actual, counts):
    """A writable mount inside a read-only one is not excused."""
    compose, dray = (
        {stage: {"web": [{path: facts} if facts else {}]} for stage in ("before", "after")}
        for facts in (expected, actual)
    )
    assert tuple(map(len, compare_views(compose, dray, TARGETS))) == counts
