"""A new message needs no hand-written Python, and a wrong hint is reported with its line."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from proto.contract import ContractError, read_contract
from proto.views import render_views

HEAD = """syntax = "proto3";
package dray.api.v1;

// python module: dray.views.pets
// Defines pets.

"""


def generate(directory: Path, definitions: str) -> dict[str, str]:
    """Return the Python sources for some definitions, by path."""
    (directory / "pets.proto").write_text(HEAD + definitions)
    command = [Path(sys.executable).with_name("buf"), "build", "-o", "-#format=binpb"]
    image = subprocess.run(command, cwd=directory, capture_output=True, check=True).stdout
    return render_views(read_contract(image))


def test_a_message_becomes_an_exported_class(tmp_path: Path) -> None:
    """Types and defaults follow the conventions and the hints; comments become the docstring."""
    sources = generate(
        tmp_path,
        """
        // A pet.
        // python: required=name
        message Pet {
          string name = 1;
          // Its age. Absent: unknown.
          optional double age_s = 2;
          repeated bytes node_ids = 3;
          string password = 4; // python: no_repr
        }
        """,
    )
    lines = [line.strip() for line in sources["dray/views/pets.py"].splitlines()]
    assert lines[-4:] == [
        "name: str",
        "age_s: float | None = None",
        "node_ids: tuple[NodeId, ...] = ()",
        'password: str = field(default="", repr=False)',
    ]
    assert "age_s: Its age. None: unknown." in lines
    assert "from .pets import Pet as Pet" in sources["dray/views/__init__.pyi"]


@pytest.mark.parametrize(
    ("definitions", "finding"),
    [
        ("message Pet {\nstring key = 1; // python: norepr\n}", "Unknown hint `norepr`"),
        ("// python: required=b\nmessage Pet { bool a = 1; bool b = 2; }", "`required` must"),
        ("message Pet {\nfixed32 age = 1;\n}", "The type of `age` has no Python class"),
    ],
    ids=["hint", "required", "type"],
)
def test_a_misspelled_hint_is_reported(tmp_path: Path, definitions: str, finding: str) -> None:
    """Nothing is generated from a misspelled hint, which could put a secret into a log."""
    with pytest.raises(ContractError, match=f"^proto/pets.proto:8:1:{finding}"):
        generate(tmp_path, definitions)
