"""Loads a project from a fragment of a Compose file."""

from __future__ import annotations

from dray.compose import Loaded, LoadRequest, load
from tests.support.compose_cases.files import FOLDER, MemoryFiles


def loaded(text: str, *, is_whole: bool = True, **files: str) -> Loaded:
    """Return what becomes of a file, which is taken whole unless it is said not to be."""
    request = LoadRequest((f"{FOLDER}/compose.yaml",), project_name="my_shop")
    result = load(request, MemoryFiles({"compose.yaml": text, **files}))
    assert isinstance(result, Loaded), result
    assert not is_whole or result.refusals == ()
    return result
