"""Replicates a volume between two workers: directly, through the leader, and by hand.

`python -m benchmarks.storage.replication_transfers [--megabytes 1000] [--runs 3] [--away 600]` (as
root, with socat) uses one manager and two workers, with `every: 5s`. By hand is `btrfs send`, socat
with TLS, `btrfs receive` and a flush, between the same pools. A transfer is timed from its first
megabytes on the holder's link until the snapshot is on its disk; its CPU time is that of all three
hosts. Then etcd and the scheduler are frozen, and the replica's age is read every second. A timer
in the workers' node daemons records how late their main loop and gossip's loop run. Prints JSON.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import shutil
import signal
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from benchmarks.support.provenance import about
from tests.e2e.hosts import block_direct_transfers, list_daemons, machines
from tests.lab import Host, Lab
from tests.lab.wait import wait_for

INTERVAL_S: Final = 5.0
POOL: Final = "/var/lib/dray/node/pool/mount"
DATA: Final = f"{POOL}/volumes/shop_data/data"
COMPOSE: Final = f"""
name: shop
services:
  db:
    image: dray-test/busybox:1
    command: [sleep, 1d]
    init: true
    volumes: ["data:/data"]
    deploy: {{placement: {{constraints: [node.role == worker]}}}}
volumes:
  data: {{x-dray: {{copies: 2, every: {INTERVAL_S:g}s}}}}
"""
_TLS: Final = "cert=/run/hand.pem,cafile=/run/hand.pem,commonname=hand"
_SOCAT: Final = "socat -t 60 -b 262144"  # a sender that closes without reading resets the stream
_DELAY_PROBE: Final = """
import sys
if "node" in sys.orig_argv and "run" in sys.orig_argv:
    import asyncio, threading, time
    run_forever = asyncio.BaseEventLoop.run_forever

    def run_with_timer(loop):
        file = open(f"/run/delays.{threading.current_thread().name}", "a", buffering=1)

        def tick(due_s):
            file.write(f"{time.time()} {loop.time() - due_s:.6f}\\n")
            loop.call_later(0.05, tick, loop.time() + 0.05)

        tick(loop.time())
        run_forever(loop)

    asyncio.BaseEventLoop.run_forever = run_with_timer
"""


def count_received_bytes(host: Host) -> int:
    """Return what has arrived on a host's link."""
    lines = Path(f"/proc/{host.init_pid}/net/dev").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.split()[0] == "eth0:")


def read_cpu_s(lab: Lab) -> float:
    """Return the CPU time of all hosts."""
    directories = list(map(Path, lab.cgroups.directories()))
    for directory in directories:
        if (usage := directory / "cpuacct.usage").exists():
            return int(usage.read_text()) / 1e9
    return int((directories[0] / "cpu.stat").read_text().split()[1]) / 1e6


def measure_delays(hosts: tuple[Host, ...], since_unix_s: float) -> dict[str, float]:
    """Return how late the timers of `_DELAY_PROBE` have run."""
    figures = {}
    for name, thread in (("main", "MainThread"), ("gossip", "gossip_0")):
        paths = (Path(f"/proc/{host.init_pid}/root/run/delays.{thread}") for host in hosts)
        rows = (line.split() for path in paths for line in path.read_text().splitlines()[:-1])
        delays_ms = [float(late) * 1e3 for at, late in rows if float(at) >= since_unix_s]
        figures[f"{name}_delay_median_ms"] = statistics.median(delays_ms)
        figures[f"{name}_delay_worst_ms"] = max(delays_ms)
    return figures


class Pair:
    """The volume's node and its holder."""

    def __init__(self, lab: Lab, source: Host, megabytes: int) -> None:
        self.lab = lab
        self.source = source
        self.holder = lab.host(5 - source.index)
        self.size_bytes = megabytes * 1_000_000
        self._megabytes = megabytes
        self._snapshots = Path(f"/proc/{self.holder.init_pid}/root{POOL}/snapshots/shop_data")
        self._count = 0

    def _write_file(self, directory: str) -> str:
        """Write new data outside the volume, so that one snapshot has all of it."""
        self._count += 1
        fill = "openssl enc -aes-128-ctr -pbkdf2 -pass pass:$$ </dev/zero 2>/dev/null"
        write = f"{fill} | head -c {self.size_bytes} >{directory}/{self._count}; sync -f {POOL}"
        self.source.exec(["sh", "-c", write], timeout_s=600)
        return str(self._count)

    def _measure(
        self, start: Callable[[], object], is_done: Callable[[], bool]
    ) -> dict[str, float]:
        manager, before = self.lab.host(1), count_received_bytes(self.holder)
        start()
        wait_for(
            lambda: count_received_bytes(self.holder) > before + 2e6,
            "the transfer begins",
            deadline_s=120.0,
            poll_s=0.02,
        )
        began = time.monotonic(), read_cpu_s(self.lab), count_received_bytes(manager), time.time()
        wait_for(is_done, "the snapshot is stored", deadline_s=600.0, poll_s=0.05)
        return {
            "mb_per_s": self._megabytes / (time.monotonic() - began[0]),
            "cpu_s": read_cpu_s(self.lab) - began[1],
            "through_leader_percent": (count_received_bytes(manager) - began[2])
            / self.size_bytes
            * 100,
            **measure_delays((self.source, self.holder), began[3]),
        }

    def replicate(self) -> dict[str, float]:
        """Measure a round of dray's."""
        name = self._write_file(POOL)
        move = (
            f"cp --reflink=always {POOL}/{name} {POOL}/volumes/shop_data/{name}; rm {POOL}/{name}"
        )

        def list_copies() -> list[Path]:
            with contextlib.suppress(OSError):  # a snapshot is being removed
                return list(self._snapshots.glob(f"*/subvolume/{name}"))
            return []

        result = self._measure(
            lambda: self.source.exec(["sh", "-c", move]), lambda: bool(list_copies())
        )
        assert list_copies()[0].stat().st_size == self.size_bytes
        self.source.exec(["rm", f"{POOL}/volumes/shop_data/{name}"])
        wait_for(lambda: not list_copies(), "the space is free", deadline_s=120.0, poll_s=0.5)
        return result

    def send_by_hand(self) -> dict[str, float]:
        """Measure the same with the programs alone."""
        self.source.exec(["btrfs", "subvolume", "create", f"{POOL}/hand"])
        name = self._write_file(f"{POOL}/hand")
        self.source.exec(["btrfs", "subvolume", "snapshot", "-r", f"{POOL}/hand", f"{POOL}/sent"])
        receive = f"{_SOCAT} -u OPENSSL-LISTEN:7777,reuseaddr,{_TLS} - | btrfs -q receive {POOL}"
        send = f"btrfs -q send {POOL}/sent | {_SOCAT} - OPENSSL:{self.holder.address}:7777,{_TLS}"
        processes = [self.holder.popen(["sh", "-c", f"{receive} && sync -f {POOL}"])]
        result = self._measure(
            lambda: processes.append(self.source.popen(["sh", "-c", f"{send},retry=20"])),
            lambda: not processes[0].is_running,
        )
        assert [process.wait(30) for process in processes] == [0, 0]
        size = self.holder.exec(["stat", "-c", "%s", f"{POOL}/sent/{name}"]).stdout
        assert int(size) == self.size_bytes
        self.holder.exec(["btrfs", "subvolume", "delete", f"{POOL}/sent"])
        self.source.exec(["btrfs", "subvolume", "delete", f"{POOL}/sent", f"{POOL}/hand"])
        return result

    def prepare_tls(self) -> None:
        """Give both hosts a certificate for socat."""
        make = (
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=hand "
            "-keyout /run/key -out /run/cert && cat /run/key /run/cert"
        )
        pem = self.source.exec(["sh", "-c", make]).stdout
        for host in (self.source, self.holder):
            host.exec(["tee", "/run/hand.pem"], stdin_text=pem)

    def measure_age(self, duration_s: float) -> dict[str, float]:
        """Freeze the control plane; a writer notes the time, and the holder's replica shows it."""
        write = f"while date +%s.%N >{DATA}/next; do mv {DATA}/next {DATA}/now; sleep 0.2; done"
        writer, ages_s = self.source.popen(["sh", "-c", write]), []

        def read_age_s() -> float | None:
            with contextlib.suppress(OSError, ValueError):
                paths = self._snapshots.glob("*/subvolume/data/now")
                return time.time() - max(float(path.read_text()) for path in paths)
            return None

        wait_for(read_age_s, "the replica has the time", deadline_s=60.0)
        daemons = list_daemons(self.lab.host(1), "etcd --", " scheduler run")
        try:
            for pid in daemons:
                os.kill(pid, signal.SIGSTOP)
            end_s = time.monotonic() + duration_s
            while time.monotonic() < end_s:
                time.sleep(1.0)
                ages_s.append(wait_for(read_age_s, "a replica is read", deadline_s=10.0))
        finally:
            for pid in daemons:
                os.kill(pid, signal.SIGCONT)
            writer.end()
        kept = len(list(self._snapshots.iterdir()))
        ages = {"last_s": ages_s[-1], "worst_s": max(ages_s)}
        return {"away_s": duration_s, "every_s": INTERVAL_S, **ages, "snapshots": kept}


def main() -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--megabytes", type=int, default=1000)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--away", type=float, default=600.0, metavar="SECONDS")
    arguments = parser.parse_args()
    if not shutil.which("socat"):
        parser.error("socat is not installed")
    results: dict[str, Any] = about("replication_transfers")
    runs: dict[str, list[dict[str, float]]] = {"by_hand": [], "direct": [], "relayed": []}

    def record(name: str, result: dict[str, float]) -> None:
        runs[name].append({key: round(value, 3) for key, value in result.items()})
        print(name, result, file=sys.stderr, flush=True)

    with Lab.up(3) as lab, contextlib.ExitStack() as stack:
        for host in lab.hosts:
            install = "mkdir /run/probe && cat >/run/probe/sitecustomize.py"
            host.exec(["sh", "-c", install], stdin_text=_DELAY_PROBE)
        made = stack.enter_context(machines(lab, PYTHONPATH="/run/probe"))
        made.form(1)
        manager = lab.host(1)
        manager.exec(["tee", "/run/compose.yaml"], stdin_text=COMPOSE)
        made.dray(manager, "up", "-f", "/run/compose.yaml", "--timeout", "120s")
        wait_for(lambda: " ago" in made.dray(manager, "volume", "ls"), "a replica", deadline_s=90)
        source = next(host for host in lab.hosts if host.containers("dray.service=db"))
        pair = Pair(lab, source, arguments.megabytes)
        pair.prepare_tls()
        for _ in range(arguments.runs):
            record("by_hand", pair.send_by_hand())
            record("direct", pair.replicate())
        if arguments.runs:
            with block_direct_transfers(pair.holder):
                record("relayed", pair.replicate())
        if arguments.away:
            results["without_control_plane"] = pair.measure_age(arguments.away)
    for name, items in runs.items():
        medians = {k: statistics.median(x[k] for x in items) for k in (items[0] if items else ())}
        results[name] = {key: round(value, 3) for key, value in medians.items()}
    results["runs"] = runs
    print(json.dumps(results, indent=2))
    return 0


if __name__ == "__main__":
    sys.exit(main())
