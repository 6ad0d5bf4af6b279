"""Backs up PostgreSQL and SQLite under writes, restores every backup, and checks its invariants.

`python -m benchmarks.storage.backups [--rounds 50]` (as root) starts two lab hosts. Each round
backs up both databases, and copies them with `tar` for comparison. A copy is sound if its sums
match and it has every transaction that was committed before it began. Finally the only node loses
power, and the cluster is restored on the other host. Prints JSON; returns 1 if a backup is not
sound.
"""

from __future__ import annotations

import argparse
import json
import re
import sys
import time
from pathlib import Path
from typing import Any, Final

from benchmarks.soak import images
from benchmarks.storage.backups import bank
from benchmarks.support.provenance import about
from benchmarks.support.summaries import summary
from tests.e2e.hosts import Machines, machines
from tests.lab import Host, Lab
from tests.lab.wait import wait_for

POSTGRES: Final = "dray-test/postgres:1"
COMPOSE: Final = f"""
name: bank
x-writer: &writer
  image: {images.APP}
  init: true
  restart: always
  secrets: [db_password]
  configs: [{{source: bank, target: /bank.py}}]
  healthcheck: {{test: [CMD, test, -e, /tmp/commits], interval: 5s, start_period: 2m}}
services:
  pg:
    image: {POSTGRES}
    secrets: [db_password]
    volumes: ["postgres:/data"]
    healthcheck: {{test: [CMD, pg_isready, -h, 127.0.0.1], interval: 2s, start_period: 2m}}
  postgres:
    <<: *writer
    command: [python3, /bank.py, postgres]
    depends_on: {{pg: {{condition: service_healthy}}}}
  sqlite:
    <<: *writer
    command: [python3, /bank.py, sqlite]
    volumes: ["sqlite:/data"]
volumes:
  postgres: {{x-dray: {{backup: {{to: offsite, schedule: never, keep: 3}}}}}}
  sqlite: {{x-dray: {{backup: {{to: offsite, schedule: never, keep: 3}}}}}}
configs: {{bank: {{file: /run/bank.py}}}}
secrets: {{db_password: {{file: /run/password}}}}
"""
DATABASES: Final = ("postgres", "sqlite")
_RECOVER_POSTGRES: Final = (
    'rm -f /data/pg/postmaster.pid; echo "$1" | start-stop-daemon --start --pidfile /nonexistent'
    " --chuid nobody:nogroup"
    " --exec /usr/lib/postgresql/15/bin/postgres -- --single -D /data/pg shop"
)


def count_sound_transactions(host: Host, database: str, volume: str) -> int:
    """Open the copy of a database in a volume; return its transactions, or -1 if it is unsound."""
    run = ["docker", "run", "--rm", "--network=none", f"--volume={volume}:/data"]
    if database == "postgres":
        run += [POSTGRES, "sh", "-c", _RECOVER_POSTGRES, "-", bank.CHECK]
    else:
        run += [
            "--volume=/run/bank.py:/bank.py",
            images.APP,
            "python3",
            "/bank.py",
            "sqlite",
            "check",
        ]
    return _parse_count(host.exec(run, check=False, timeout_s=300).stdout)


def _parse_count(output: str) -> int:
    match = re.search(r"sound=(\d+)", output)
    return int(match[1]) if match else -1


def measure_round(
    made: Machines, host: Host, database: str, *, with_copy: bool
) -> dict[str, float]:
    """Back up and restore a database; copy it too if asked."""
    committed = int(made.dray(host, "exec", f"bank/{database}", "cat", "/tmp/commits"))  # noqa: S108
    began_s = time.monotonic()
    output = made.dray(host, "volume", "backup", f"bank/{database}")
    result = {"backup_s": time.monotonic() - began_s}
    pause = re.search(r"paused for (\d+) ms", output)
    assert pause is not None, output
    result["pause_ms"] = float(pause[1])
    restore = ("volume", "restore", f"bank/{database}", "--at", "latest", "--into", "check")
    made.dray(host, *restore, "--yes", "--discard-present-data")
    result["sound"] = count_sound_transactions(host, database, f"check_{database}") >= committed
    if with_copy:
        mounts = (f"--volume=bank_{database}:/from:ro", "--volume=copy:/to")
        script = "tar czf - -C /from . | tar xzf - -C /to"  # as Docker's manual archives a volume
        copy = ["docker", "run", "--rm", *mounts, POSTGRES, "sh", "-c", script]
        host.exec(copy, check=False, timeout_s=300)
        result["plain_copy_sound"] = count_sound_transactions(host, database, "copy") >= committed
        host.exec(["docker", "volume", "rm", "copy"])
    return result


def measure_recovery(made: Machines, old: Host, new: Host, target: tuple[str, ...]) -> float:
    """Return the seconds from the first command on a new host until both databases are sound."""
    made.dray(old, "backup-target", "save-state", "offsite")
    old.power_off()
    began_s = time.monotonic()
    made.dray(new, "cluster", "restore-state", "--from", *target, "--address", new.address)
    made.dray(new, "init", "--advertise", new.address)
    made.dray(new, "node", "rm", "--force", old.name)
    made.dray(new, "volume", "restore", "bank", "--at", "latest", "--yes")
    for database in DATABASES:
        check = ("exec", f"bank/{database}", "python3", "/bank.py", database, "check")
        wait_for(
            lambda check=check: _parse_count(made.dray(new, *check, check=False)) > 0,  # type: ignore[misc]
            f"{database} is sound",
            deadline_s=300.0,
        )
    return time.monotonic() - began_s


def deploy(made: Machines, host: Host, target: tuple[str, ...]) -> None:
    """Make a cluster of one host, with the target and the bank."""
    made.dray(host, "init", "--advertise", host.address)
    made.dray(host, "backup-target", "add", "offsite", *target)
    files = {
        "compose.yaml": COMPOSE,
        "password": "bank",
        "bank.py": Path(bank.__file__).read_text(),
    }
    for name, text in files.items():
        host.exec(["tee", f"/run/{name}"], stdin_text=text)
    made.dray(host, "up", "-f", "/run/compose.yaml", "--timeout", "200s")


def summarize(runs: list[dict[str, float]]) -> dict[str, Any]:
    """Return the counts of sound copies, and the median and worst of the times."""
    counts = {
        key: f"{sum(run[key] for run in runs if key in run)} of {sum(key in run for run in runs)}"
        for key in ("sound", "plain_copy_sound")
    }
    return {**counts, **summary(runs, leave=counts)}


def main() -> int:
    """Measure and print; fail if a backup is not sound."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=50)
    parser.add_argument("--copies", type=int, default=10, help="rounds with a plain copy")
    arguments = parser.parse_args()
    environment = about("backups")
    images.install_tools()
    archives = images.build_archives()
    runs: dict[str, list[dict[str, float]]] = {database: [] for database in DATABASES}
    with Lab.up(2, images=()) as lab, machines(lab) as made:
        old, new = lab.hosts
        for host in lab.hosts:
            for archive in archives:
                host.load_images(archive)
        (lab.directory / "passphrase").write_text("correct horse battery")
        target = (f"{lab.directory}/backups", "--passphrase-file", f"{lab.directory}/passphrase")
        deploy(made, old, target)
        tasks = [task["task_id"] for task in made.json(old, "ps", "-p", "bank")]
        for number in range(arguments.rounds):
            for database in DATABASES:
                result = measure_round(made, old, database, with_copy=number < arguments.copies)
                print(number + 1, database, result, file=sys.stderr)
                runs[database].append(result)
        sizes = {
            item["key"]: item["size_bytes"]
            for item in made.json(old, "volume", "ls", "-sp", "bank")
        }
        is_undisturbed = tasks == [task["task_id"] for task in made.json(old, "ps", "-p", "bank")]
        recovery_s = measure_recovery(made, old, new, target)
    results = {name: {"size_bytes": sizes[name], **summarize(runs[name])} for name in DATABASES}
    facts = {"same_tasks": is_undisturbed, "recovery_s": round(recovery_s, 1)}
    print(json.dumps({**environment, **results, **facts}, indent=2))
    return int(not is_undisturbed or not all(run["sound"] for name in runs for run in runs[name]))


if __name__ == "__main__":
    sys.exit(main())
