"""Loads a daemon's settings in a child process, to keep pydantic out of the daemon's memory.

pydantic takes 14 MB and is needed only at startup. The child imports it while the daemon imports
everything else, sends the values over a pipe, and exits.
"""

from __future__ import annotations

import importlib
import os
import pickle
import sys
import traceback
from collections.abc import Sequence
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, Final, TypeAlias

from dray.errors import DrayError

__all__ = ["LoadedSettings", "Secret", "SettingsProcess"]

_EXIT_BUG: Final = 70  # exit status of a child with a bug, as sysexits.h has it
_Error: TypeAlias = tuple[type[DrayError], str, dict[str, Any]]
"""Class, message and other arguments of an error, which itself cannot be pickled."""


class LoadedSettings(SimpleNamespace):
    """The values of settings, by name, and their properties."""


@dataclass(frozen=True, slots=True)
class Secret:
    """A secret text; it never shows in `repr` or logs."""

    value: str

    def __repr__(self) -> str:
        """Hide the value."""
        return "Secret(<hidden>)"

    def get_secret_value(self) -> str:
        """Return the text, as pydantic's `SecretStr` does."""
        return self.value


class SettingsProcess:
    """A child that reads settings. Make one while the process has a single thread."""

    def __init__(self, module: str, name: str, arguments: Sequence[str]) -> None:
        """Start reading.

        Args:
            module: Where the class of the settings is.
            name: The class, a `DaemonSettings`.
            arguments: The command line after the program's name.
        """
        sys.stdout.flush()
        sys.stderr.flush()
        self._read_fd, writing = os.pipe()
        self._pid = os.fork()
        if self._pid == 0:
            os.close(self._read_fd)
            _send(writing, module, name, arguments)
        os.close(writing)

    def result(self) -> Any:
        """Return the settings, as attributes of a `LoadedSettings`. Call it once.

        Raises:
            DrayError: They are wrong.
            SystemExit: The child has printed the help that was asked for.
        """
        with open(self._read_fd, "rb") as file:
            data = file.read()
        status = os.waitstatus_to_exitcode(os.waitpid(self._pid, 0)[1])
        if not data:
            raise SystemExit(status)
        settings, error = pickle.loads(data)  # noqa: S301  (from our own child)
        if error is not None:
            kind, message, fields = error
            raise kind(message, **fields)
        return settings


def _send(writing: int, module: str, name: str, arguments: Sequence[str]) -> None:
    """Write the settings, or the error, to a pipe, and end the process."""
    status = _EXIT_BUG
    try:
        settings = getattr(importlib.import_module(module), name)
        response: tuple[LoadedSettings | None, _Error | None]
        try:
            response = _to_namespace(settings.load(arguments)), None
        except DrayError as error:
            fields: dict[str, Any] = {"hint": error.hint, "context": dict(error.context)}
            response = None, (type(error), error.message, fields)
        with open(writing, "wb") as file:
            pickle.dump(response, file)
        status = 0
    except SystemExit as end:
        status = end.code if isinstance(end.code, int) else 0
    finally:
        if status == _EXIT_BUG:  # a bug
            traceback.print_exc()
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(status)


def _to_namespace(settings: Any) -> LoadedSettings:
    """Return settings as values that can be read without pydantic."""
    kind = type(settings)
    own_names = {
        name for base in kind.__mro__ if base.__module__.startswith("dray.") for name in vars(base)
    }
    properties = {name for name in own_names if isinstance(getattr(kind, name, None), property)}
    values = {name: getattr(settings, name) for name in {*kind.model_fields, *properties}}
    return LoadedSettings(
        **{
            name: Secret(value.get_secret_value()) if hasattr(value, "get_secret_value") else value
            for name, value in values.items()
        }
    )
