"""A program in tmux on a host of the lab: what a real terminal shows of it, and keys to type."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final

from tests.lab import Host
from tests.lab.errors import LabError
from tests.lab.wait import wait_for

__all__ = ["Pane", "pane_with"]

TMUX: Final = ("tmux", "-u", "-S", "/run/dray-test-tmux.sock", "-f", "/dev/null")
DEADLINE_S: Final = 90.0


class Pane:
    """The only pane of a tmux server."""

    def __init__(self, host: Host) -> None:
        """Talk to the server of this host."""
        self._host = host

    def tmux(self, *words: str) -> str:
        """Run a command of tmux, and return its output."""
        return self._host.exec([*TMUX, *words]).stdout

    @property
    def text(self) -> str:
        """What it shows."""
        return self.tmux("capture-pane", "-p")

    def type(self, keys: str) -> None:
        """Type keys."""
        self.tmux("send-keys", "-H", *(f"{byte:x}" for byte in keys.encode()))

    def wait(self, is_so: Callable[[str], bool], what: str) -> None:
        """Wait until its picture is as it should be; the error has the picture."""
        try:
            wait_for(lambda: is_so(self.text), what, deadline_s=DEADLINE_S, poll_s=0.1)
        except LabError as error:
            raise AssertionError(f"{error}\n{self.text}") from error


@contextlib.contextmanager
def pane_with(
    host: Host, command: Sequence[str], size: tuple[int, int], environment: Mapping[str, str]
) -> Iterator[Pane]:
    """Run a command in so many columns and lines. When it ends, "exit status N" is shown."""
    server = host.popen([*TMUX, "-D"], environment={**environment, "LANG": "C.UTF-8"})
    pane = Pane(host)
    try:
        wait_for(
            lambda: (
                host.exec([*TMUX, "-N", "set", "-g", "status", "off"], check=False).returncode == 0
            ),
            "tmux has started",
        )
        shell = ("sh", "-c", '"$@"; echo "exit status $?"; read -r _', "sh")
        pane.tmux("new-session", "-d", "-x", str(size[0]), "-y", str(size[1]), *shell, *command)
        yield pane
    finally:
        host.exec([*TMUX, "-N", "kill-server"], check=False)  # hangs up on the program
        server.wait(DEADLINE_S)
