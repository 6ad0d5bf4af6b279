"""Loads Compose files with autoscaling settings."""

from __future__ import annotations

import json
from typing import Any

from dray.compose import Loaded, LoadRequest, Rejected, load
from tests.support.compose_cases.files import FOLDER, MemoryFiles


def loaded(**service: Any) -> Loaded | Rejected:
    """Return what the loader makes of a file with one service."""
    text = json.dumps({"name": "shop", "services": {"web": {"image": "web:1", **service}}})
    return load(LoadRequest((f"{FOLDER}/compose.yaml",)), MemoryFiles({"compose.yaml": text}))
