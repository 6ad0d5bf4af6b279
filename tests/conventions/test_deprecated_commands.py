"""Hints and examples use no old spelling of a command; another test checks the manual."""

from __future__ import annotations

import re

import pytest

from dray.cli.parser.tree import NEW_SPELLING_BY_OLD
from tests.conventions import tree

GAP = r'(?:\s+| "\n\s*f?")'  # also between the parts of a wrapped string
OLD = re.compile(rf"dray (?:{'|'.join(NEW_SPELLING_BY_OLD)})(?![\w-])".replace(" ", GAP))
EXEMPT = {
    "dray/machine/upgrade_job.py": "the description of a unit",
    "host/store/encryption.py": "the magic bytes and key derivation of stored backups",
}


def find_old_spellings(paths):
    """Return the position of each."""
    texts = {p: p.read_text("utf-8") for p in paths if str(p.relative_to(tree.TOP)) not in EXEMPT}
    assert texts
    return [
        tree.shown(path, text.count("\n", 0, match.start()) + 1, match[0])
        for path, text in texts.items()
        for match in OLD.finditer(text)
    ]


def test_source_scripts_and_templates_use_no_deprecated_command_names():
    """In the source, its scripts and its templates."""
    findings = find_old_spellings(
        path
        for path in tree.files()
        if path.suffix in (".py", ".sh", ".html")
        and path.relative_to(tree.TOP).parts[0] in tree.PACKAGES
    )
    assert not findings, tree.report(findings)


@pytest.mark.parametrize("text", ["`dray backup`", 'dray volume "\n  f"recover x', "dray\ncost"])
def test_the_deprecated_command_pattern_matches_even_across_lines(text):
    """Even across lines."""
    assert OLD.search(text)
