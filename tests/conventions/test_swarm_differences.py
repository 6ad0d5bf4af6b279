"""The manual describes every difference that the comparison with Swarm declares."""

import re

from tests.conventions import tree
from tests.upstream.swarm.differences import DIFFERENCES


def test_every_declared_difference_is_in_the_manual() -> None:
    """Each quotation is in the section that users read for differences."""
    page = (tree.TOP / "docs/reference/docker-api.md").read_text()
    section = " ".join(page.partition("## Differences from Swarm")[2].partition("\n## ")[0].split())
    assert [key for key, entry in DIFFERENCES.items() if entry.manual not in section] == []


def test_every_declared_difference_is_exercised() -> None:
    """A scenario names each difference, so the comparison fails once it no longer occurs."""
    source = "".join(path.read_text() for path in (tree.TOP / "tests/upstream/swarm").glob("*.py"))
    assert set(re.findall(r'differs="([^"]+)"', source)) == set(DIFFERENCES)
