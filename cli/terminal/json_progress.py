"""Writes the events of Compose's `--progress json` and `plain`, which tell Ansible of changes."""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final, TextIO

from dray.utils.terminal_text import get_raw_stream

if TYPE_CHECKING:
    from dray.views import ServiceChange

_STEP_BY_KIND: Final = {
    "CREATED": "Creating",
    "UPDATED": "Starting",
    "REPLACED": "Recreate",
    "REMOVED": "Removing",
}
_MESSAGES_MAX: Final = 20


class JsonProgressStream:
    """A text stream that turns each line into a JSON object."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = get_raw_stream(stream)  # JSON escapes control characters
        self._partial = ""
        self._messages: list[str] = []

    def write(self, text: str) -> int:
        """Write the complete lines as log entries."""
        *lines, self._partial = (self._partial + text).split("\n")
        for line in filter(None, lines):
            message = line.removeprefix("dray: ")
            if message.startswith("warning: "):
                self.write_object({"level": "warning", "msg": message.removeprefix("warning: ")})
                continue
            self.write_object({"level": "info", "msg": message})
            if message != line:
                self._messages = [*self._messages, message][-_MESSAGES_MAX:]
        return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        """Write several texts."""
        self.write("".join(lines))

    def write_step(self, resource: str, step: str, parent: str) -> None:
        """Write an event."""
        parents = {"parent_id": parent} if parent else {}
        self.write_object({"id": resource, **parents, "status": "Working", "text": step})

    def write_object(self, fields: dict[str, object]) -> None:
        """Write one line of JSON."""
        print(json.dumps(fields, separators=(",", ":")), file=self._stream, flush=True)

    def finish(self, status: int) -> None:
        """End the output; after a failure, repeat the command's messages as its error."""
        self.write("\n")
        if status:
            message = "\n".join(self._messages) or f"exit status {status}"
            self.write_object({"error": True, "message": message})

    def isatty(self) -> bool:
        """Return False, so that nothing is wrapped or redrawn."""
        return False

    def __getattr__(self, name: str) -> Any:
        """Return what the stream behind has."""
        return getattr(self._stream, name)


class PlainProgressStream:
    """A text stream that also takes events; Ansible asks a Compose before 2.29 for this form."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write_step(self, resource: str, step: str, parent: str) -> None:
        """Write an event; this form has no word for a service."""
        name = resource if parent else f"Container {resource.removeprefix('Service ')}"
        print(f" {name} {step}", file=self._stream, flush=True)

    def __getattr__(self, name: str) -> Any:
        """Return what the stream behind has."""
        return getattr(self._stream, name)


def report_step(stream: TextIO, resource: str, step: str, *, parent: str = "") -> None:
    """Report that a change has begun, in Compose's words, if the stream takes events."""
    if write_step := getattr(stream, "write_step", None):
        write_step(resource, step, parent)


def report_service_steps(stream: TextIO, changes: Iterable[ServiceChange], step: str = "") -> None:
    """Report the services that a write changes; without `step`, their kinds of change name it."""
    for change in changes:
        if name := step or _STEP_BY_KIND.get(change.kind.name):
            report_step(stream, f"Service {change.service}", name)
