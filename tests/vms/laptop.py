"""Sets up the user's computer beside the machines: a home directory, ssh, and an uplink."""

from __future__ import annotations

import contextlib
import os
import shlex
import shutil
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from tests.lab.wait import wait_for
from tests.support import procfs
from tests.vms.network import Network

UPLINK: Final = "slirp4netns"
UPLINK_RESOLVER: Final = "10.0.2.3"


class Laptop:
    """A home directory whose programs run in the machines' network namespace."""

    def __init__(self, home: Path, network: Network) -> None:
        """Describe it; `prepare` makes it."""
        self._home = home
        self._network = network
        self._pid_file = home / "uplink.pid"

    def prepare(self, key: Path, addresses: Sequence[str], host_key: str) -> None:
        """Write an ssh configuration with the machines' real host key, and the script `run`."""
        home = self._home
        (home / "bin").mkdir(parents=True)
        (home / "known_hosts").write_text(f"{','.join(addresses)} {host_key}")
        (home / "ssh_config").write_text(
            f"IdentityFile {key}\nUserKnownHostsFile {home}/known_hosts\n"
            "ConnectTimeout 300\nServerAliveInterval 60\nServerAliveCountMax 10\n"
        )
        for name in ("ssh", "scp"):  # they ignore $HOME
            _write_script(home / "bin" / name, [shutil.which(name), "-F", f"{home}/ssh_config"])
        (home / "resolv.conf").write_text(f"nameserver {UPLINK_RESOLVER}\n")
        # `ip netns exec` makes a mount namespace, so only the command sees this mount.
        enter = (
            f"mount --bind {home}/resolv.conf /etc/resolv.conf; "
            "unset XDG_CONFIG_HOME XDG_CACHE_HOME XDG_DATA_HOME; "
            f'export HOME={home} PATH="{home}/bin:{home}/.local/bin:$PATH"; exec "$@"'
        )
        _write_script(home / "run", self._network.inside(["sh", "-ec", enter, "run"]))

    def connect(self) -> None:
        """Let it reach package registries. The machines have no default route, and reach none."""
        namespace = ("--netns-type=path", f"/run/netns/{self._network.name}", "uplink")
        with (self._home / "uplink.log").open("w") as log:
            process = subprocess.Popen(
                [UPLINK, "--configure", "--mtu=65520", "--disable-host-loopback", *namespace],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._pid_file.write_text(str(process.pid))
        show_route = self._network.inside(["ip", "route", "show", "default"])
        wait_for(lambda: subprocess.check_output(show_route), "the uplink is up", deadline_s=30)

    def remove(self) -> None:
        """Stop the uplink, and remove the home directory."""
        with contextlib.suppress(OSError, ValueError):
            pid = int(self._pid_file.read_text())
            if UPLINK in procfs.command(pid):
                os.kill(pid, signal.SIGTERM)
        shutil.rmtree(self._home, ignore_errors=True)


def _write_script(path: Path, command: Sequence[str]) -> None:
    path.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
    path.chmod(0o755)
