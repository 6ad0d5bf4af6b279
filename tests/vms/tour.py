"""Uses every feature once on the quick start's cluster; the steps are in tour.sh."""

from __future__ import annotations

import re
import shlex
import shutil
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Final

from packaging.version import Version

from dray import __version__
from tests.lab.bundle import build_bundle
from tests.vms.cluster import LAPTOP
from tests.vms.shared_steps import Story, expect

SCRIPT: Final = Path(__file__).with_suffix(".sh")


class Tour(Story):
    """The quick start, then the README's list of features."""

    def steps(self) -> Mapping[str, Callable[[], None]]:
        """Return all steps by name, in order; one that does not hold raises `LabError`."""
        names = re.findall(r"^step_(\w+)\(\)", SCRIPT.read_text(), re.MULTILINE)
        return {
            **self._list_quick_start_steps(),
            "backup-target": self._add_backup_target,
            "next-release": self._build_next_release,
            **{name.replace("_", "-"): partial(self._run_step, name) for name in names},
        }

    def _build_next_release(self) -> None:
        self._out.say("a later release is built, to upgrade to")
        major, minor, patch = Version(__version__).release
        bundle = build_bundle("--version", f"{major}.{minor}.{patch + 1}.dev0")
        shutil.move(bundle, LAPTOP / "next.tar.zst")  # in dist/, `dray init` would choose it

    def _run_step(self, name: str) -> None:
        self._out.say(name.replace("_", "-"))
        done = self._machines.outside(shlex.join((str(SCRIPT), f"step_{name}")), self._out.write)
        expect(done.returncode == 0, f"it exited with {done.returncode}")
