"""Runs the probes of the capability table on this host, without changing it. All calls block."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from pathlib import Path

from dray.bundle.running import find_bundled_program
from dray.errors import DeadlineExceeded, DrayError
from dray.machine.core.capabilities import CAPABILITIES, Probe, Use, list_capabilities
from dray.machine.tools import TOOL_SEARCH_PATH, run_tool


class Prober:
    """Probes capabilities; a command runs again only after its program or the modules changed."""

    def __init__(
        self, root: Path = Path("/"), run: Callable[..., str] = run_tool, search_path: str = ""
    ) -> None:
        """Look for programs in `search_path`; by default on PATH, then among the system's."""
        self._root = root
        self._run = run
        self._search_path = search_path or os.pathsep.join((*os.get_exec_path(), TOOL_SEARCH_PATH))
        self._results: dict[Probe, tuple[object, str | None]] = {}

    def list_missing(self, *uses: Use, has_pool_directory: bool = False) -> tuple[str, ...]:
        """Return the names of the capabilities that the host lacks for these uses."""
        unused = ("loop devices", "mkfs.btrfs") if has_pool_directory else ()
        names = (row.name for row in list_capabilities(*uses) if row.name not in unused)
        return tuple(name for name in names if self.lacks(name))

    def lacks(self, name: str) -> bool:
        """Return whether a capability is known to be missing."""
        if (probe := CAPABILITIES[name].probe) is None:
            return not self._find_program(name)
        return self.find_failure(probe) is not None

    def find_failure(self, probe: Probe, stdin: str = "") -> str | None:
        """Return why a probe fails, which may be empty; None if it passes or has no result."""
        if probe.path and (self._root / probe.path).exists():
            return None
        if not (program := self._find_program(probe.argv[0]) if probe.argv else ""):
            return "" if probe.path else None  # the program has a row of its own
        modules = self._root / "lib/modules" / os.uname().release / "modules.dep"
        version = (program, _read_change_time(Path(program)), _read_change_time(modules))
        if probe not in self._results or self._results[probe][0] != version:
            argv = (*(("unshare", "--net") if probe.is_isolated else ()), program, *probe.argv[1:])
            try:
                failure = None if probe.output in self._run(*argv, text=stdin) else ""
            except DeadlineExceeded, OSError:  # an overloaded host: the next call retries
                return None
            except DrayError as error:
                failure = "" if probe.path else error.message.removeprefix(f"{' '.join(argv)}: ")
            self._results[probe] = (version, failure)
        return self._results[probe][1]

    def _find_program(self, name: str) -> str:
        path = find_bundled_program(name) or shutil.which(name, path=self._search_path)
        # BusyBox's versions print no JSON, which the node reads.
        if not path or (name in ("ip", "bridge") and Path(path).resolve().name == "busybox"):
            return ""
        return str(path)


def _read_change_time(path: Path) -> int:
    try:
        return path.stat().st_ctime_ns
    except OSError:  # the file is optional
        return 0
