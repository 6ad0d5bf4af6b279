"""Machines whose etcd runs as dray sets it up, each at a loopback address of its own."""

from __future__ import annotations

import random
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from dray.access.authority import CertificateAuthority
from dray.access.ca_rotation import CaBundle
from dray.clock import SystemClock
from dray.host.layout import HostLayout
from dray.host.store.certificate import issue_etcd_certificate, write_etcd_ca
from dray.host.store.settings import (
    LOOPBACK,
    build_etcd_command,
    client_url,
    render_etcd_settings,
)
from dray.tls import Tls
from tests.lab.process import Process, spawn

NOW_S = SystemClock().unix_s()


class StoreMachine:
    """A manager with a folder in place of its disk.

    Attributes:
        name: Its name.
        address: A loopback address that nobody else has.
        layout: Its paths.
        etcd_directory: Where its `etcd` program is; None for the one on the PATH.
    """

    def __init__(self, folder: Path, name: str, authority: CertificateAuthority) -> None:
        self.name = name
        numbers = random.SystemRandom()
        self.address = ".".join(["127", *(str(numbers.randint(1, 254)) for _ in range(3))])
        self.layout = HostLayout(folder / name)
        self.layout.settings_directory.mkdir(parents=True)
        write_etcd_ca(self.layout, CaBundle(authority))
        issue_etcd_certificate(self.layout, CaBundle(authority), self.address, NOW_S)
        self.etcd_directory: Path | None = None
        self._process: Process | None = None

    @property
    def url(self) -> str:
        """Where clients find its etcd."""
        return client_url(self.address)

    @property
    def tls(self) -> Tls:
        """What it shows to etcd."""
        return self.layout.etcd_tls_files.read()

    def configure(self, initial_cluster: str = "") -> None:
        """Write etcd's settings, without the address that all machines have."""
        text = render_etcd_settings(self.layout, self.name, self.address, initial_cluster)
        shared = f",{client_url(LOOPBACK)}"
        assert shared in text
        self.layout.etcd_settings_file.write_text(text.replace(shared, ""))

    def start(self, *, as_daemon: bool = False) -> None:
        """Start etcd; as a daemon it first does what `dray daemon` and systemd have it do."""
        settings = self.layout.etcd_settings_file
        begin = (sys.executable, "-m", "dray.cli.machine.store.start", str(settings))
        with self.log.open("ab") as log:
            command = begin if as_daemon else build_etcd_command(self.layout, settings)
            path = {"PATH": f"{self.etcd_directory}:/bin"} if self.etcd_directory else None
            self._process = spawn(command, stdout=log, stderr=log, environment=path)

    @property
    def is_running(self) -> bool:
        """Whether etcd runs."""
        return self._process is not None and self._process.is_running

    @property
    def log(self) -> Path:
        """What etcd has said."""
        return self.layout.root / "etcd.log"

    def pause(self) -> None:
        """Let etcd hang with its connections open."""
        self._process.send_signal(signal.SIGSTOP)

    def kill(self) -> None:
        """Kill etcd, if it runs."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None


@contextmanager
def machines(folder: Path, count: int) -> Iterator[list[StoreMachine]]:
    """Lend machines of one authority; nothing runs on them yet."""
    authority = CertificateAuthority.new(NOW_S)
    lent = [StoreMachine(folder, f"n{number + 1}", authority) for number in range(count)]
    try:
        yield lent
    finally:
        for machine in lent:
            machine.kill()
