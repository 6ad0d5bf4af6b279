"""A restore of a project's directory spares the project's own files."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from dray.node.volumes.project_files import find_own_paths
from dray.node.volumes.transfers import keep_project_files

STACK = """
services: {web: {ports: !reset []}}
secrets: {a: {file: keys/a}, generated: {file: keys/empty}, far: {file: ../../outside}}
"""
FILES = {"stack.yml": STACK, "compose.yaml": "{", ".env": "new", "prod.env": "new", "keys/a": "new"}
DATA = {"keys/empty": "", "settings.yml": "color: red", "logs/a": "new"}


def write(root: Path, files: dict[str, str]) -> None:
    """Create files with their directories."""
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.mark.parametrize(("key", "prefix"), [("./", ""), ("../", "deploy/")])
def test_own_files_are_found_only_in_the_volume_of_the_projects_directory(tmp_path, key, prefix):
    """Another volume may hold Compose files as its data."""
    root = tmp_path / "srv/volume"
    write(root / prefix, FILES | DATA)
    write(root, {".git/HEAD": "main"})
    write(tmp_path, {"outside": "secret", "srv/outside": "secret"})
    expected = {".git", *(prefix + name for name in FILES)}
    assert set(map(str, find_own_paths(root, key))) == expected
    assert not find_own_paths(root, "./stacks")
    assert not find_own_paths(root, "stacks")


async def test_own_files_replace_those_of_the_backup_without_following_its_links(tmp_path):
    """The other files are the backup's."""
    present, staging, elsewhere = tmp_path / "present", tmp_path / "staging", tmp_path / "elsewhere"

    def prepare() -> None:
        write(present, FILES | DATA)
        write(staging, {".env": "old", "logs/a": "old"})
        write(elsewhere, {"a": "untouched"})
        (staging / "keys").symlink_to(elsewhere)

    await asyncio.to_thread(prepare)
    await keep_project_files("./", str(present), str(staging))
    paths = (staging / ".env", staging / "keys/a", staging / "logs/a", elsewhere / "a")
    texts = await asyncio.to_thread(lambda: [path.read_text() for path in paths])
    assert texts == ["new", "new", "old", "untouched"]
