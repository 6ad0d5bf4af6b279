"""Writes and loads projects that mount local paths."""

from __future__ import annotations

from pathlib import Path

from dray.compose import Loaded, LoadRequest, load
from dray.files import DiskFiles


def loaded(folder: Path, *volumes: str, others: str = "[]", more: str = "") -> Loaded:
    """Load a project whose `web` mounts volumes, beside a service that may mount others."""
    lines = "".join(f"      - {volume}\n" for volume in volumes)
    folder.mkdir(exist_ok=True)
    file = folder / "compose.yaml"
    file.write_text(
        f"name: shop\nservices:\n  web:\n    image: nginx\n    volumes:\n{lines}    {more}\n"
        f"  zoo: {{image: nginx, volumes: {others}}}\n"
    )
    home = (("HOME", str(folder.parent / "home")),)
    result = load(LoadRequest((str(file),), environment=home), DiskFiles())
    assert isinstance(result, Loaded), result
    return result


def write(file: Path, content: str = "x") -> None:
    """Write a file and the directories above it."""
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(content)
