"""Reads the steps of the README's quick start, and adapts commands to a machine."""

from __future__ import annotations

import re
import textwrap
from dataclasses import dataclass
from typing import Final

__all__ = ["Step", "on_machine", "read_steps", "tokens"]

MACHINES: Final = 3
_TOKEN: Final = re.compile(r"DRAY-1-[A-Z2-7]+")
_BLOCK: Final = re.compile(r"^( *)```sh\n(.*?)^\1```", re.MULTILINE | re.DOTALL)
_STEP: Final = re.compile(r"^\d+\. (.*?)(?=^\d+\. |\Z)", re.MULTILINE | re.DOTALL)


@dataclass(frozen=True, slots=True)
class Step:
    """One step of the quick start: its first sentence, and its commands."""

    text: str
    commands: tuple[str, ...]


def read_steps(readme: str) -> dict[str, Step]:
    """Return the steps by name, in order."""
    section = readme.partition("\n## Quick start\n")[2].partition("\n## ")[0]
    steps = []
    for text in _STEP.findall(section):
        ((_, block),) = _BLOCK.findall(text)
        sentence = " ".join(re.split(r"[.:;](?:\s|$)", text, maxsplit=1)[0].split())
        steps.append(Step(sentence, tuple(textwrap.dedent(block).splitlines())))
    return dict(zip(("bundle", "cluster", "deploy", "https"), steps, strict=True))


def tokens(printed: str) -> list[str]:
    """Return the tokens in what a command printed."""
    return _TOKEN.findall(printed)


def on_machine(script: str, number: int) -> str:
    """Return what is written for n1 with the name and address of another machine.

    Lines that name all machines are the same on each.
    """
    return "\n".join(
        line
        if all(f"192.0.2.{each}" in line for each in range(1, MACHINES + 1))
        else re.sub(r"\b(n|192\.0\.2\.)1\b", rf"\g<1>{number}", line)
        for line in script.split("\n")
    )
