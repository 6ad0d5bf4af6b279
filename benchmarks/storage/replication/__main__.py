"""Cuts the power and the network of replicated databases under writes, and checks what they lose.

`python -m benchmarks.storage.replication [--power-cuts 5] [--move-gb 2] [--etcd-away 600] [--faults
200]` (as root) runs PostgreSQL, SQLite, and SQLite with a second volume on three managers, with
`every: 15s`. Clients outside the cluster note each acknowledged write. After each step, the sums
must match, and the missing writes must lie within the bound that the failover's event states.
Prints JSON; returns 1 if a promise is broken, or two hosts ever ran writers of one volume.
"""

from __future__ import annotations

import argparse
import json
import random
import re
import signal
import sys
import time
from collections import Counter
from typing import Any, Final

from benchmarks.storage.replication.cluster import PORTS, Bank, start_bank
from benchmarks.support.provenance import about
from benchmarks.support.summaries import summary
from tests.lab import Host, LabError
from tests.lab.wait import wait_for

# A cut of up to 6 s is shorter than the lease, and one of 9 s or more outlasts it.
FAULTS: Final = (
    *("power", "cut both", "cut both", "cut in", "cut out", "cut one peer", "cut near expiry"),
    *("blip", "blip", "kill node", "kill node", "kill scheduler", "kill scheduler"),
    *("kill etcd", "kill fence", "kill all daemons"),
)
HARMLESS: Final = ("blip", "kill", "cut one peer")  # these must stop no database
_PROCESSES: Final = {
    "node": " node run",
    "scheduler": " scheduler run",
    "etcd": "etcd --",
    "fence": "fence.process",
}


def wait_until_elsewhere(bank: Bank, name: str, host: Host) -> None:
    """Wait until a database runs on another host; if it may not fail over, give up."""
    try:
        wait_for(lambda: bank.list_writers(name)[-1][2] != host.name, "failover", deadline_s=45.0)
    except LabError:
        print(f"{name} has not left {host.name}", file=sys.stderr)


def inject(bank: Bank, fault: str, name: str, host: Host, rng: random.Random) -> None:
    """Cause a fault on the host of a database, and end it."""
    others = [other for other in bank.lab.hosts if other.name != host.name]
    match fault.split(" ", 1):
        case ["power"]:
            host.power_off()
            wait_until_elsewhere(bank, name, host)
            time.sleep(8.0)  # a boot would compete with the database's start
            bank.boot(host)
        case ["cut", "both" | "in" | "out" as direction]:
            host.cut(direction)
            wait_until_elsewhere(bank, name, host)
        case ["cut", "one peer"]:
            host.cut("both", [rng.choice(others)])
            time.sleep(13.0)
        case ["cut", "near expiry"]:
            host.cut()
            time.sleep(rng.uniform(7.0, 14.0))
        case ["blip"]:
            host.cut()
            time.sleep(rng.uniform(1.0, 5.0))
        case ["kill", "all daemons"]:
            for victim in bank.lab.hosts:
                bank.signal(victim, _PROCESSES["node"], signal.SIGKILL)
            time.sleep(2.0)
        case ["kill", process]:
            assert bank.list_processes(host, _PROCESSES[process]), process
            bank.signal(host, _PROCESSES[process], signal.SIGKILL)
            time.sleep(2.0)
    host.heal()


def run_faults(bank: Bank, count: int, rng: random.Random) -> dict[str, Any]:
    """Inject faults one after the other."""
    faults, failovers, needless = Counter[str](), [], []
    hosts = bank.settle()
    for number in range(1, count + 1):
        fault, name = rng.choice(FAULTS), rng.choice(list(PORTS))
        writers, began_s = [len(bank.list_writers(item)) for item in PORTS], time.monotonic()
        inject(bank, fault, name, hosts[name], rng)
        hosts = bank.settle()
        results = bank.check(f"fault {number} ({fault})")
        if fault.startswith(HARMLESS) and writers != [len(bank.list_writers(i)) for i in PORTS]:
            needless.append(f"fault {number} ({fault})")
        faults[fault] += 1
        failovers += results.values()
        took = f"{time.monotonic() - began_s:.0f} s"
        notes = (results, bank.measure_overlap_s(), needless, bank.violations)
        print(number, fault, name, took, *notes, file=sys.stderr, flush=True)
    figures = summary(failovers) if failovers else {}
    return {"faults": faults, "failovers": len(failovers), **figures, "needless_stops": needless}


def run_power_cuts(bank: Bank, count: int, rng: random.Random) -> dict[str, Any]:
    """Cut the power of PostgreSQL's host, at a random time of the replication interval."""
    runs = []
    for number in range(1, count + 1):
        host = bank.settle()["postgres"]
        time.sleep(rng.uniform(0.0, 15.0))
        began_s = time.monotonic()
        inject(bank, "power", "postgres", host, rng)
        bank.settle()
        loss = bank.check(f"power cut {number}")["postgres"]
        runs.append({"away_s": bank.measure_outage_s("postgres", began_s), **loss})
        print("power cut", runs[-1], file=sys.stderr, flush=True)
    return summary(runs)


def run_moves(bank: Bank, size_gb: float) -> dict[str, Any]:
    """Add data to PostgreSQL's volume, and move it to each other host, one of which lacks it."""
    start = bank.settle()["postgres"]
    fill = f"dd if=/dev/urandom of=/data/filler bs=1M count={round(size_gb * 1000)} conv=fsync"
    bank.dray("exec", "bank/pg", "sh", "-c", fill)
    runs = []
    for host in (*(other for other in bank.lab.hosts if other.name != start.name), start):
        began_s = time.monotonic()
        bank.dray("volume", "move", "bank/postgres", host.name)
        command_s = time.monotonic() - began_s
        bank.settle()
        bank.check(f"move to {host.name}")
        runs.append({"away_s": bank.measure_outage_s("postgres", began_s), "command_s": command_s})
        print("move", runs[-1], file=sys.stderr, flush=True)
    bank.dray("exec", "bank/pg", "rm", "/data/filler")
    return summary(runs, with_all=True)


def run_without_etcd(bank: Bank, duration_s: float) -> dict[str, Any]:
    """Freeze all etcd servers."""
    bank.settle()
    writers, began_s = sum(len(bank.list_writers(name)) for name in PORTS), time.monotonic()
    for number, pause_s in ((signal.SIGSTOP, duration_s), (signal.SIGCONT, 20.0)):
        for host in bank.lab.hosts:
            assert bank.list_processes(host, _PROCESSES["etcd"])
            bank.signal(host, _PROCESSES["etcd"], number)
        time.sleep(pause_s)
    bank.settle()
    bank.check("etcd away")
    restarts = sum(len(bank.list_writers(name)) for name in PORTS) - writers
    if restarts:
        bank.violations.append(f"{restarts} databases were stopped while etcd was away")
    outage_s = max(bank.measure_outage_s(name, began_s) for name in PORTS)
    return {"restarts": restarts, "longest_gap_s": round(outage_s, 1)}


def read_pauses(bank: Bank) -> dict[str, Any]:
    """Return the pauses of all rounds, from the schedulers' logs."""
    pauses: dict[str, list[dict[str, float]]] = {"one_volume": [], "two_volumes": []}
    for host in bank.lab.hosts:
        for path in host.outside_path("/var/lib/dray/log").glob("scheduler*"):
            for line in path.read_text(errors="replace").splitlines():
                if "volume replicated" in line and (match := re.search(r"pause_ms\D+(\d+)", line)):
                    kind = "two_volumes" if "pair" in line else "one_volume"
                    pauses[kind].append({"pause_ms": float(match[1])})
    return {kind: {"rounds": len(runs), **summary(runs)} for kind, runs in pauses.items() if runs}


def main() -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--power-cuts", type=int, default=5)
    parser.add_argument("--move-gb", type=float, default=2.0)
    parser.add_argument("--etcd-away", type=float, default=600.0, metavar="SECONDS")
    parser.add_argument("--faults", type=int, default=200)
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    results, rng = about("replication"), random.Random(arguments.seed)
    with start_bank() as bank:
        try:
            if arguments.power_cuts:
                results["power_cuts"] = run_power_cuts(bank, arguments.power_cuts, rng)
            if arguments.etcd_away:
                results["etcd_away"] = run_without_etcd(bank, arguments.etcd_away)
            if arguments.faults:
                results["faults"] = run_faults(bank, arguments.faults, rng)
            results["pauses"] = read_pauses(bank)
            if arguments.move_gb:
                results["moves"] = run_moves(bank, arguments.move_gb)
        except LabError:
            for words in (("volume", "ls"), ("ps", "-p", "bank"), ("events", "--tail", "40")):
                print(bank.made.dray(bank.lab.host(1), *words, check=False), file=sys.stderr)
            raise
        finally:
            results |= {"two_writers_s": bank.measure_overlap_s(), "violations": bank.violations}
            print(json.dumps(results, indent=2))
    return int(bool(results["two_writers_s"] or bank.violations))


if __name__ == "__main__":
    sys.exit(main())
