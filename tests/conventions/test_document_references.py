"""Documents name commands, files and headings that exist."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from tests.conventions import tree

FENCE: Final = re.compile(r"^```(\w*)[^\n]*\n(.*?)^```", re.MULTILINE | re.DOTALL)
LINK: Final = re.compile(r"\[[^\]]*\]\((?!https?:|mailto:)([^)\s#]*)(?:#([^)\s]*))?\)")
VERB: Final = re.compile(r"\./dev\.sh +(?:[A-Z_]+=\S+ +)*([a-z]+)")
FILE: Final = re.compile(r"`((?!/)[\w./-]+\.(?:md|proto|py|sh|toml))`")
PAGE: Final = re.compile(r"\b(docs/[\w/-]+\.md)(?:#([\w-]+))?")
PAGES_MAX: Final = 51
SHELLS: Final = ("sh", "bash", "console")


def documents() -> list[Path]:
    """Return every Markdown file."""
    return [path for path in tree.files() if path.suffix == ".md"]


def line_of(text: str, position: int) -> int:
    """Return the number of the line that a position is in."""
    return text.count("\n", 0, position) + 1


def verbs() -> set[str]:
    """Return the verbs that `./dev.sh help` lists."""
    told = subprocess.run(
        [str(tree.TOP / "dev.sh"), "help"], capture_output=True, text=True, check=True
    ).stdout
    return set(re.findall(r"^  ([a-z]+)  ", told, re.MULTILINE))


def named_verbs(path: Path) -> Iterator[tuple[int, str]]:
    """Yield line and verb of every dev.sh command in a document, in prose and in blocks."""
    text = path.read_text()
    for match in VERB.finditer(text):
        yield line_of(text, match.start()), match[1]


def test_documented_dev_sh_commands_exist() -> None:
    """Every `./dev.sh VERB` in a document is a verb that its help lists."""
    known = verbs()
    found = [
        tree.shown(path, line, f"./dev.sh has no verb {verb}")
        for path in documents()
        for line, verb in named_verbs(path)
        if verb not in known
    ]
    assert {"demo", "test", "lint", "proto", "bench", "lab", "shell"} <= known
    assert not found, tree.report(found)


def test_the_readme_shows_the_demo_and_test_commands() -> None:
    """The README has both commands in a block that can be copied."""
    blocks = [
        body for kind, body in FENCE.findall((tree.TOP / "README.md").read_text()) if kind in SHELLS
    ]
    shown = {line.split("#")[0].strip() for body in blocks for line in body.splitlines()}
    assert {"./dev.sh demo", "./dev.sh test"} <= {line.removeprefix("$ ") for line in shown}


def anchors(path: Path) -> set[str]:
    """Return the anchors of a document's headings, as GitHub makes them."""
    headings = re.findall(r"^#+ (.+)$", FENCE.sub("", path.read_text()), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_links_resolve() -> None:
    """Every link to a file of the repository finds it, and the heading that it names."""
    found = []
    for path in documents():
        text = path.read_text()
        for match in LINK.finditer(text):
            target = path.parent / match[1] if match[1] else path
            if not target.exists():
                found.append(tree.shown(path, line_of(text, match.start()), f"no {match[1]}"))
            elif match[2] and match[2] not in anchors(target):
                found.append(tree.shown(path, line_of(text, match.start()), f"no #{match[2]}"))
    assert not found, tree.report(found)


def test_pages_that_messages_and_examples_name_exist() -> None:
    """Messages, comments and example projects name a page of the manual by its path."""
    found = []
    for path in tree.files():
        if path.suffix not in (".py", ".proto", ".yaml", ".yml", ".sh", ".service"):
            continue
        text = path.read_text()
        for match in PAGE.finditer(text):
            page = tree.TOP / match[1]
            if not page.exists() or (match[2] and match[2] not in anchors(page)):
                found.append(tree.shown(path, line_of(text, match.start()), f"no {match[0]}"))
    assert not found, tree.report(found)


def test_the_manual_stays_short() -> None:
    """A new subject goes into the page of its task, or replaces a page."""
    assert len(list((tree.TOP / "docs").rglob("*.md"))) <= PAGES_MAX


def test_documented_files_exist() -> None:
    """Every file that a document names by its last steps is there; capitals stand for any name."""
    steps = [path.relative_to(tree.TOP).parts for path in tree.files()]
    ends = {"/".join(parts[start:]) for parts in steps for start in range(len(parts))}
    found = []
    for path in documents():
        text = path.read_text()
        for match in FILE.finditer(text):
            name = match[1].replace("../", "").removeprefix("./")
            if name not in ends and not name.rpartition("/")[2].split(".")[0].isupper():
                found.append(tree.shown(path, line_of(text, match.start()), f"no {match[1]}"))
    assert not found, tree.report(found)


def test_every_guarantee_names_tests_that_exist() -> None:
    """Each promise links to at least one test, which the linked file defines."""
    page = tree.TOP / "tests/GUARANTEES.md"
    rows = re.findall(r"^\| (?!promise ).*", page.read_text(), re.MULTILINE)
    assert rows
    for row in rows:
        tests = re.findall(r"\[`(test_\w+)`\]\(([^)]+)\)", row)
        assert tests, row
        for name, path in tests:
            assert f"def {name}(" in (page.parent / path).read_text(), f"{path} has no {name}"
