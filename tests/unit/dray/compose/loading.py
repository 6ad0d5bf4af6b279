"""Loads a project from the text of a Compose file."""

from __future__ import annotations

from dray.compose import Loaded, LoadRequest, Rejected, load
from dray.model import ProjectSpec
from tests.support.compose_cases.files import FOLDER, MemoryFiles


def load_text(text: str) -> Loaded | Rejected:
    """Load one file as the project shop."""
    request = LoadRequest((f"{FOLDER}/compose.yaml",), project_name="shop")
    return load(request, MemoryFiles({"compose.yaml": text, "key.txt": "hunter2"}))


def load_project(text: str) -> ProjectSpec:
    """Load a file that `dray up` accepts."""
    loaded = load_text(text)
    assert isinstance(loaded, Loaded), loaded
    assert loaded.refusals == ()
    return loaded.project
