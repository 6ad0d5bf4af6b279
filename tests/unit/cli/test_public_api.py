"""Flags, settings and functions added since the first release stay available.

`python -m tests.unit.cli.test_public_api` notes what is offered now. Only add to `offered.json`.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Final

from tests.compatibility import public_api_surface

KEPT: Final = Path(__file__).with_name("offered.json")


def offered() -> dict[str, Any]:
    """Return what programs and scripts may use today."""
    return {"commands": public_api_surface.command_line(), "library": public_api_surface.library()}


def test_every_recorded_function_and_flag_still_exists() -> None:
    """Every function, argument, verb and flag that was noted is there, and called as then."""
    kept = json.loads(KEPT.read_text("utf-8"))
    assert list(public_api_surface.missing(kept, json.loads(json.dumps(offered())))) == []


if __name__ == "__main__":
    lines = (
        f"{json.dumps(kind)}: {{\n"
        + ",\n".join(
            f" {json.dumps(name)}: {json.dumps(what, sort_keys=True)}"
            for name, what in sorted(found.items())
        )
        + "\n}"
        for kind, found in offered().items()
    )
    KEPT.write_text("{" + ",\n".join(lines) + "}\n", "utf-8")
