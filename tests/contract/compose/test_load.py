"""`load` keeps what its types promise."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from dray.compose import FileSystem, Loaded, LoadRequest, Position, Problem, Rejected, load
from dray.compose.parse.tree import strip_marks
from dray.errors import DrayError
from dray.files import DiskFiles
from tests.support.compose_cases.files import MemoryFiles

_TEXT = """
name: shop
services:
  web:
    image: nginx
    environment: {A: "1"}
    deploy: {replicas: 2}
"""


def _files(kind: str, folder: Path, text: str) -> tuple[FileSystem, str]:
    if kind == "memory":
        return MemoryFiles({"compose.yaml": text}), "/shop/compose.yaml"
    path = folder / "compose.yaml"
    path.write_text(text)
    return DiskFiles(), str(path)


@pytest.mark.parametrize("kind", ["disk", "memory"])
def test_disk_and_memory_file_systems_load_the_same_project(kind: str, tmp_path: Path) -> None:
    """Both file systems give the same project, and its config is plain data."""
    files, path = _files(kind, tmp_path, _TEXT)
    result = load(LoadRequest((path,)), files)
    assert isinstance(result, Loaded)
    assert result.project.name == "shop"
    assert [service.name for service in result.project.services] == ["web"]
    assert json.loads(json.dumps(result.config)) == strip_marks(result.config)
    assert result.used_files == (path,)


@pytest.mark.parametrize("kind", ["disk", "memory"])
def test_a_wrong_type_and_an_unknown_key_are_rejected_with_positions_in_order(
    kind: str, tmp_path: Path
) -> None:
    """What is wrong is a value with a position, sorted by it."""
    text = _TEXT.replace("nginx", "[1]").replace("environment", "enviroment")
    files, path = _files(kind, tmp_path, text)
    result = load(LoadRequest((path,)), files)
    assert isinstance(result, Rejected)
    assert result.problems == (
        Problem(Position(path, 5, 12), "services.web.image", "must be a string, not a list"),
        Problem(
            Position(path, 6, 5),
            "services.web.enviroment",
            "is not a known key",
            "did you mean 'environment'?",
        ),
    )


def test_a_directory_in_place_of_a_file_is_rejected(tmp_path: Path) -> None:
    """What the file system refuses to read is told, not raised."""
    result = load(LoadRequest((str(tmp_path),)), DiskFiles())
    assert isinstance(result, Rejected)
    assert "is not a file" in result.problems[0].message


def test_a_request_without_a_file_is_rejected() -> None:
    """A request without a file is refused."""
    result = load(LoadRequest(()), MemoryFiles({}))
    assert result == Rejected((Problem(None, "", "no Compose file was given", "pass one with -f"),))


def test_a_read_error_becomes_a_problem_with_its_message_and_hint() -> None:
    """Its failure is a problem with its message and hint."""

    class Broken:
        def read(self, path: str, bytes_max: int) -> bytes | None:
            raise DrayError(f"cannot read {path}", hint="mend it")

        def exists(self, path: str) -> bool:
            return False

    result = load(LoadRequest(("/a",)), Broken())
    assert result == Rejected((Problem(None, "", "cannot read /a", "mend it"),))
