"""Writes a checkout with a service for every kind of local mount."""

from __future__ import annotations

import json
from collections.abc import Collection
from pathlib import Path
from typing import Final

MOUNTS: Final = {
    "directory": ["./data:/data"],
    "missing": ["./new:/new"],
    "config": ["./app.ini:/app.ini"],
    "datafile": ["./app.db:/app.db"],
    "outside": ["../shared:/shared"],
    "part": ["./data:/data", "./data/www:/www:ro"],
    "around": ["./site:/site:ro", "./site/cache:/site/cache"],
    "ro-file": ["./nginx.conf:/nginx.conf:ro"],
    "ro-key": ["./private.key:/private.key:ro"],
    "ro-small": ["./certs:/certs:ro"],
    "ro-large": ["./public:/public:ro"],
    "ro-tree": ["./theme:/theme:ro"],
    "ro-empty": ["./empty:/empty:ro"],
    "ro-missing": ["./later:/later:ro"],
    "replicas": ["./worker.ini:/worker.ini"],
}
_FILES: Final = (
    *("data/www/a", "app.ini", "../shared/a", "site/a", "site/cache/a", "nginx.conf"),
    *("private.key", "certs/a", "theme/a", "worker.ini"),
    *(f"public/{number}" for number in range(101)),
)


def write_sources(directory: Path) -> None:
    """Write the files that the services mount."""
    for name in ("empty", "theme/empty"):
        (directory / name).mkdir(parents=True)
    for name in _FILES:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(f"name = {name}")
    (directory / "private.key").chmod(0o600)
    (directory / "app.db").write_bytes(b"SQLite format 3\0" + bytes(100))


def write_compose_file(directory: Path, kinds: Collection[str], **settings: object) -> Path:
    """Write a service for each of some kinds, with these further keys."""
    services = {kind: {"volumes": MOUNTS[kind], **settings} for kind in kinds}
    if replicated := services.get("replicas"):
        replicated["deploy"] = {**replicated.get("deploy", {}), "replicas": 2}
    (directory / "compose.yaml").write_text(json.dumps({"services": services}))
    return directory / "compose.yaml"


def list_files(directory: Path) -> dict[Path, tuple[int, bytes]]:
    """Return the inode and the content of everything in a directory."""
    return {
        path: (path.stat().st_ino, path.read_bytes() if path.is_file() else b"")
        for path in directory.rglob("*")
    }
