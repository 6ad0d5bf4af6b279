"""The texts that people read: `python -m tests.texts --write` writes those that tests check anew.

`python -m tests.texts --list [WORD …]` lists every text of the program, or those with a word.
"""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.texts.list_messages import lines

if __name__ == "__main__":
    if sys.argv[1:2] == ["--list"]:
        sys.stdout.writelines(f"{line}\n" for line in lines(sys.argv[2:]))
        sys.exit()
    if sys.argv[1:] != ["--write"]:
        sys.exit("usage: python -m tests.texts --write | --list [WORD …]")
    layers = sorted(path.stem for path in Path(__file__).parent.glob("*.txt"))
    sys.exit(pytest.main(["-q", "--write-texts", *(f"tests/{layer}" for layer in layers)]))
