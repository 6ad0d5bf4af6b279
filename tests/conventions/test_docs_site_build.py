"""The manual builds into a searchable, self-contained site without broken links."""

from __future__ import annotations

import re
import subprocess
import sys
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest

from tests.conventions import tree

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]  # the build takes about 20 s of CPU

DOCS = tree.TOP / "docs"


class Page(HTMLParser):
    """The anchors of an HTML page, its hyperlinks, and the files that a browser loads for it."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.anchors: set[str] = set()
        self.links: list[str] = []
        self.resources: list[str] = []
        self.feed(path.read_text("utf-8"))

    def handle_starttag(self, tag, attrs):
        """Collect the tag's id and addresses."""
        for name, value in attrs:
            if name == "id":
                self.anchors.add(value)
            elif name in ("href", "src"):
                (self.links if tag == "a" else self.resources).append(value)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the site. Sphinx warns about broken links, and pages missing from the navigation."""
    output = tmp_path_factory.mktemp("site")
    command = [sys.executable, "-m", "sphinx", "-q", "--fail-on-warning", DOCS, output]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    return output


@pytest.fixture(scope="module")
def pages(site: Path) -> dict[Path, Page]:
    """Parse every page of the site."""
    return {path.resolve(): Page(path) for path in site.rglob("*.html")}


def test_links_resolve(pages: dict[Path, Page]) -> None:
    """Every link within the site leads to a file, and to the anchor that it names."""
    broken = []
    for path, page in pages.items():
        for url in map(urlsplit, page.links + page.resources):
            if url.scheme or url.netloc:
                continue
            target = (path.parent / unquote(url.path)).resolve() if url.path else path
            if not target.exists() or (url.fragment and url.fragment not in pages[target].anchors):
                broken.append(f"{path.name}: {url.geturl()}")
    assert len(pages) > len(list(DOCS.rglob("*.md")))  # one more for the search
    assert not broken


def test_nothing_is_loaded_from_other_hosts(site: Path, pages: dict[Path, Page]) -> None:
    """Scripts, styles, fonts and images are all part of the site, so it works offline."""
    urls = [url for page in pages.values() for url in page.resources]
    for path in [*site.rglob("*.css"), *site.rglob("*.svg")]:
        urls += re.findall(r"""(?:url\(|@import )["']?([^"')\s]+)""", path.read_text("utf-8"))
    assert urls
    assert not {url for url in urls if urlsplit(url).netloc}


def test_the_search_index_has_terms_such_as_quorum_failover_and_rbac(site: Path) -> None:
    """The index has the words that users of other orchestrators search for, as stems."""
    index = (site / "searchindex.js").read_text("utf-8")
    for stem in ("quorum", "failov", "mtls", "rbac", "discoveri", "troubleshoot"):
        assert f'"{stem}":' in index
