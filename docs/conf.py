"""Sphinx configuration of the manual's static site: `./dev.sh docs`.

The pages are plain Markdown that also reads well in the repository, so they contain no Sphinx
directives. The hooks here derive the navigation from the index pages, and handle links that leave
`docs/`.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from docutils import nodes
from sphinx import addnodes
from sphinx.application import Sphinx

DOCS: Final = Path(__file__).resolve().parent
PAGE_LINK: Final = re.compile(r"\]\(([\w/-]+)\.md\)")

project = "dray"
extensions = ["myst_parser"]
myst_heading_anchors = 4  # the same anchors as on GitHub
smartquotes = False  # would turn the "--" of a flag into a dash
highlight_language = "text"
# Examples with "…" or a template do not lex as YAML or JSON; they are highlighted leniently.
suppress_warnings = ["misc.highlighting_failure"]

html_theme = "furo"
html_title = "dray manual"
html_static_path = ["_static"]
html_css_files = ["manual.css"]
html_copy_source = False
html_show_copyright = False
html_use_index = False


def add_navigation(_app: Sphinx, page: str, source: list[str]) -> None:
    """Append to an index page a hidden table of contents of the pages it owns and links to."""
    if page.rpartition("/")[2] != "index":
        return
    linked = dict.fromkeys(PAGE_LINK.findall(source[0]))
    children = [name for name in linked if "/" not in name.removesuffix("/index")]
    source[0] += "\n```{toctree}\n:hidden:\n\n" + "\n".join(children) + "\n```\n"


def resolve_source_links(app: Sphinx, document: nodes.document) -> None:
    """Replace links to repository files outside `docs/`, which the site does not contain.

    They point below `source_url` if that is set. Otherwise the path is printed instead. A link to
    a missing file is left for MyST to report.
    """
    directory = (DOCS / app.env.docname).parent
    kinds = (addnodes.pending_xref, addnodes.download_reference)
    for link in [node for node in document.findall() if isinstance(node, kinds)]:
        name, _, anchor = link["reftarget"].partition("#")
        if link.get("refdomain") == "doc":  # MyST has resolved a Markdown file to a document name
            name, anchor = f"{DOCS / name}.md", link.get("reftargetid") or ""
        target = (directory / name).resolve()
        if target.is_relative_to(DOCS) or not target.exists():
            continue
        path = target.relative_to(DOCS.parent).as_posix()
        if app.config.source_url:
            url = f"{app.config.source_url.rstrip('/')}/{path}#{anchor}".removesuffix("#")
            link.replace_self(nodes.reference("", "", *link.children, refuri=url))
        elif link.astext().strip("/") in path:
            link.replace_self(nodes.literal(text=path))
        else:
            suffix = [nodes.Text(" ("), nodes.literal(text=path), nodes.Text(")")]
            link.replace_self(nodes.inline("", "", *link.children, *suffix))


def setup(app: Sphinx) -> None:
    """Register the hooks."""
    app.add_config_value("source_url", "", "env")
    app.connect("source-read", add_navigation)
    # Before Sphinx collects the targets of links as downloads, at priority 500.
    app.connect("doctree-read", resolve_source_links, priority=400)
