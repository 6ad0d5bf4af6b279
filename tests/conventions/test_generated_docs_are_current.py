"""Holds the tables of docs/ to the code that they are generated from."""

from __future__ import annotations

from dray.compose.schema.support import KEY_SUPPORT_TABLE
from tests.tools.manual import __main__ as manual


def test_generated_tables_are_up_to_date() -> None:
    """The committed pages have the tables that the code generates."""
    assert not manual.stale(), f"run: {manual.COMMAND}"


def test_every_generated_table_is_on_one_page() -> None:
    """Each generated table stands in one page."""
    pages = "".join(path.read_text("utf-8") for path in manual.DOCS.rglob("*.md"))
    assert all(pages.count(f"<!-- table: {name} -->\n") == 1 for name in manual.TABLES)


def test_every_compose_key_is_documented() -> None:
    """Every key that a file, a service, a network … can have is listed by its own name."""
    text = manual.TABLES["compose.keys"]()
    sections = ("services.*.", "networks.*.", "volumes.*.", "configs.*.", "secrets.*.")
    names = {
        row.path.removeprefix(section)
        for row in KEY_SUPPORT_TABLE
        for section in sections
        if row.path.startswith(section)
    }
    own = {name for name in names if "." not in name and not name.endswith(("*", "[]"))}
    assert len(own) > 100
    assert not [name for name in sorted(own - {"x-dray"}) if f" `{name}`" not in text]
