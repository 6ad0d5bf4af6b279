"""A fake of the supervisor of a host's daemons."""

from __future__ import annotations

from dray.errors import FailedPrecondition


class Daemons:
    """Notes what is done to the machine's daemons; `broken_at` is a call that fails once."""

    def __init__(self) -> None:
        self.calls: list[str] = []
        self.broken_at = ""
        self.refused = ""

    def _call(self, what: str) -> None:
        self.calls.append(what)
        if what == self.refused:
            raise FailedPrecondition("not here")
        if what == self.broken_at:
            self.broken_at = ""
            raise KeyboardInterrupt

    async def start(self, name: str) -> None:
        """Start one."""
        self._call(f"start {name}")

    async def stop(self, name: str) -> None:
        """End one."""
        self._call(f"stop {name}")

    async def restart(self, name: str) -> None:
        """Restart one."""
        self._call(f"restart {name}")

    async def describe_failure(self, _: str) -> str:
        """All run."""
        return ""
