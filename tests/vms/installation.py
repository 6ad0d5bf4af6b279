"""Installs the command as a user does, and follows the quick start without a bundle at hand."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Final

from tests.lab.releases import CHECKOUT
from tests.vms.cluster import LAPTOP
from tests.vms.shared_steps import expect
from tests.vms.start_blank_machines import Empty
from tests.vms.tour import SCRIPT

TIMEOUT_S: Final = 1800
PRETEND_MACOS: Final = f"""if command -v go; then exit 1; fi
python=$(dirname "$(readlink -f ~/.local/bin/dray)")/python
cp {shlex.quote(str(CHECKOUT))}/tests/support/run_as_on_macos.py ~/bin
printf '#!/bin/sh\\nexec %s ~/bin/run_as_on_macos.py "$@"\\n' "$python" >~/bin/dray
chmod +x ~/bin/dray"""
UI: Final = """trap 'tmux -S tmux kill-server' EXIT; tmux -S tmux new -d -x 110 -y 12 'dray ui'
timeout 60 sh -c 'until tmux -S tmux capture-pane -p | grep hello; do sleep 1; done'"""
WEB: Final = r"""dray web --port 7480 >web.log 2>&1 & trap "kill $!" EXIT
curl -fs -o /dev/null --retry 30 --retry-delay 1 --retry-connrefused 127.0.0.1:7480
code=$(grep -oP -m 1 'login=\K[\w-]+' web.log)
token=$(curl -fsS -X POST --oauth2-bearer "$code" 127.0.0.1:7480/login)
curl -fs --retry 5 --oauth2-bearer "$token" 127.0.0.1:7480/api/panels/projects | grep -om 1 hello"""


class FromGit(Empty):
    """From the last commit, on a computer without Go, and without what only Linux has."""

    def steps(self) -> Mapping[str, Callable[[], None]]:
        """Return all steps by name, in order."""
        init, add = self._quick_start["cluster"].commands
        https = "\n".join(self._quick_start["https"].commands)
        scripts = {
            "macos": PRETEND_MACOS,
            "init": init,
            # An empty cache, as a second admin has.
            "add": f"DRAY_BUNDLE_CACHE=~/unused {add}\ntest ! -e ~/unused",
            "up": "\n".join(self._quick_start["deploy"].commands),
            "https": f"{https} --retry 5 --retry-all-errors | grep web-",
            "ui": UI,
            "web": WEB,
            "sync": shlex.join((str(SCRIPT), "step_sync")),
        }
        return {
            **super().steps(),
            "install": self._install,
            **{name: partial(self._run, name, script) for name, script in scripts.items()},
        }

    def _install(self) -> None:
        url = CHECKOUT.as_uri().replace("//", "//localhost", 1)  # pipx 1.1 wants a host
        self._run("install", shlex.join(("pipx", "install", f"git+{url}")))

    def _run(self, name: str, script: str) -> None:
        """Run lines of shell; the cache is new unless DRAY_BUNDLE_CACHE names one."""
        self._out.say(name)
        defaults = {
            "DRAY_BUNDLE_CACHE": str(LAPTOP / "cache"),
            "PIPX_DEFAULT_PYTHON": os.path.realpath(sys.executable),
        }
        done = subprocess.run(
            [LAPTOP / "run", "bash", "-ec", script],
            cwd=LAPTOP,
            env={**defaults, **os.environ, "PATH": "/usr/bin:/usr/sbin"},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=TIMEOUT_S,
        )
        self._out.typed("laptop", script, done.stdout)
        expect(done.returncode == 0, f"it exited with {done.returncode}")


class FromWheel(FromGit):
    """The same from a wheel."""

    def _install(self) -> None:
        build = (Path(sys.executable).with_name("uv"), "build", "-q", "--wheel", CHECKOUT)
        with tempfile.TemporaryDirectory() as directory:
            subprocess.run([*build, "-o", directory], check=True)
            self._run("install", f"pipx install {directory}/dray-*.whl")
