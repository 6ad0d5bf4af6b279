"""Removes colours and secret values from the output of a build. Pure."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterable, Mapping
from typing import Final

from dray.deploy.images.build_command import BuildCommand
from dray.utils.secret_text import HIDDEN, hide_value, list_secret_values

_SECRET_LENGTH_MIN: Final = 4  # shorter values would match ordinary output


class BuildOutputFilter:
    """Cleans the output of one command; BuildKit prints the arguments in each step."""

    def __init__(
        self, command: BuildCommand, environment: Mapping[str, str], secrets: Iterable[str] = ()
    ) -> None:
        """Hide the command's arguments that look like secrets, and each line of `secrets`."""
        masked = dict.fromkeys(list_secret_values(secrets), HIDDEN)
        for flag, argument in itertools.pairwise(command.command):
            if flag == "--build-arg":
                name, equals, value = argument.partition("=")
                value = value if equals else environment.get(name, "")
                if (text := hide_value(name, value)) != value:
                    is_line = "\n" not in value
                    masked |= {value: text} if is_line else dict.fromkeys(value.split(), HIDDEN)
        self._masked = {key: text for key, text in masked.items() if len(key) >= _SECRET_LENGTH_MIN}
        longest_first = sorted(self._masked, key=len, reverse=True)
        self._pattern = re.compile("|".join(map(re.escape, longest_first)))

    @property
    def has_secrets(self) -> bool:
        """Whether there is anything to hide."""
        return bool(self._masked)

    def clean(self, lines: bytes) -> str:
        """Return whole lines of output as plain text."""
        text = re.sub(r"\r\n?", "\n", lines.decode(errors="replace"))
        text = re.sub(r"\x1b\[[0-9;]*[A-Za-z]", "", text)
        if self._masked:
            text = self._pattern.sub(lambda match: self._masked[match[0]], text)
        return text
