"""Increments the cluster's generation in restored etcd data, using a temporary private etcd."""

from __future__ import annotations

import contextlib
import json
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import yaml

from dray.errors import DeadlineExceeded, FailedPrecondition, Unavailable
from dray.host.layout import HostLayout
from dray.host.store.settings import LOOPBACK, build_etcd_command, build_etcd_options

__all__ = ["increment_generation", "read_highest_generation"]

START_TIMEOUT_S: Final = 120.0
STOP_TIMEOUT_S: Final = 60.0
POLL_INTERVAL_S: Final = 0.1


def read_highest_generation(layout: HostLayout) -> int:
    """Return the highest generation that this host's daemons have seen; 0: none."""
    generations = [0]
    for file in (
        layout.data_directory / "scheduler/scheduler.json",
        layout.node_data_directory / "identity.json",
    ):
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError, IndexError):
            generations.append(int(json.loads(file.read_bytes())["epoch"][0]))
    return max(generations)


def increment_generation(layout: HostLayout, name: str, above: int) -> int:
    """Increment the cluster's generation in a host's etcd data, and return it.

    This must happen before a scheduler sees a store that may lack the latest changes: nodes would
    reject that scheduler if it had the old generation.

    Args:
        layout: The paths of the data, keys and certificates; etcd must be stopped.
        name: The etcd member's name.
        above: The result of `read_highest_generation`, which the new generation exceeds.

    Raises:
        FailedPrecondition: etcd does not start, or holds no cluster.
    """
    from dray.scheduler import init

    files = layout.etcd_tls_files
    with _run_temporary_etcd(layout, name) as (url, process, log):
        deadline_s = time.monotonic() + START_TIMEOUT_S
        while True:
            try:
                cluster = init.run_init(
                    urls=url,
                    files=(str(files.cert), str(files.key), str(files.ca)),
                    login=("", ""),
                    insecure=False,
                    ranges=(None, None, None),
                    is_restored=True,
                    above=above,
                )
                return int(cluster.generation)
            except (Unavailable, DeadlineExceeded) as error:
                if process.poll() is not None or time.monotonic() > deadline_s:
                    log_lines = log.read_text(errors="replace").splitlines()
                    raise FailedPrecondition(
                        "etcd does not start with the restored data: "
                        f"{log_lines[-1] if log_lines else error.message}"
                    ) from error
                time.sleep(POLL_INTERVAL_S)


@contextlib.contextmanager
def _run_temporary_etcd(
    layout: HostLayout, name: str
) -> Iterator[tuple[str, subprocess.Popen[bytes], Path]]:
    """Run etcd on random loopback ports; yield its URL, its process and its log."""
    client, peer = (f"https://{LOOPBACK}:{port}" for port in _find_two_free_ports())
    options = build_etcd_options(layout, name, LOOPBACK) | {
        "listen-client-urls": client,
        "advertise-client-urls": client,
        "listen-peer-urls": peer,
    }
    settings, log = (
        layout.manager_directory / "restore.yaml",
        layout.manager_directory / "restore.log",
    )
    settings.write_text(yaml.safe_dump(options))
    try:
        with log.open("wb") as out:
            process = subprocess.Popen(
                build_etcd_command(settings), stdin=subprocess.DEVNULL, stdout=out, stderr=out
            )
    except OSError as error:
        raise FailedPrecondition(
            f"cannot start etcd: {error.strerror}", hint="install it: apt install etcd-server"
        ) from error
    try:
        yield client, process, log
    finally:
        process.terminate()
        try:
            process.wait(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
        settings.unlink()
        log.unlink()


def _find_two_free_ports() -> tuple[int, int]:
    with socket.socket() as one, socket.socket() as other:
        one.bind((LOOPBACK, 0))
        other.bind((LOOPBACK, 0))
        return one.getsockname()[1], other.getsockname()[1]
