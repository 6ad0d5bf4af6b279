"""Checks what a backup and a power cut leave of PostgreSQL's commits, and measures WireGuard.

What later steps need is in files of the user's home, so that `--from` can resume.
"""

from __future__ import annotations

import json
import shlex
import statistics
import subprocess
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from benchmarks.soak.images import build_root
from tests.vms.cluster import LAPTOP
from tests.vms.machine import Machine
from tests.vms.root_filesystem import POSTGRES_FILE
from tests.vms.shared_steps import Story, expect

DATABASES: Final = Path(__file__).with_name("databases.yaml")
PORTS: Final = {"moving": 5432, "waiting": 5433}
ALL_PORTS: Final = {**PORTS, "legacy": 5434}  # with that of imported.yaml
VARIABLES: Final = "PGPASSWORD=secret PGCONNECT_TIMEOUT=60"
COMMITS: Final = 20  # in each batch
CREATE: Final = "create table if not exists payments (id text)"
INSERT: Final = "insert into payments values (md5(random()::text)) returning id"
# The second write changes no metadata, so no commit of the journal takes it to the disk.
WRITE_UNSYNCED: Final = """echo synced | dd of=/root/probe conv=fsync status=none
echo cached | dd of=/root/probe conv=notrunc status=none; cat /root/probe"""
IN_CLIENT: Final = (
    "nsenter -n -t $(docker inspect -f '{{.State.Pid}}' $(docker ps -qf label=dray.service=client))"
)
SAMPLES: Final = 5
WAIT: Final = "--timeout 30m"


class Durability(Story):
    """The quick start, a restart of all machines, and a power cut of the one with the databases."""

    def steps(self) -> Mapping[str, Callable[[], None]]:
        """Return all steps by name, in order; one that does not hold raises `LabError`."""
        return {
            **self._list_quick_start_steps(),
            "ways": self._try_all_ways,
            "reboot": self._reboot_all,
            "ways-again": self._try_all_ways,
            "databases": self._deploy_databases,
            "backup": self._back_up,
            "restore": self._restore,
            "power-cut": self._cut_power,
            "failover": self._check_failover,
            "ways-left": self._try_all_ways,
            "power-back": self._restore_power,
            "commits": self._check_commits,
            "diverged": self._check_diverged,
            "wireguard": self._measure_wireguard,
        }

    @property
    def _victim(self) -> Machine:
        return self._machines.all[0]

    def _deploy_databases(self) -> None:
        self._out.say(f"PostgreSQL on replicated volumes, twice on {self._victim.name}")
        self._on_each(f"docker load -qi {POSTGRES_FILE}")
        self._add_backup_target()
        self._repeat_if_slow(f"dray node label {self._victim.name} databases=on")
        self._repeat_if_slow(f"{VARIABLES} dray up -f {DATABASES} {WAIT}")
        self._repeat_if_slow("dray node label n2 databases=on && dray node label n3 databases=on")
        for service in PORTS:
            self._query(service, CREATE)
        self._type(self._victim, "sync")  # the image runs `initdb --no-sync`
        self._wait("both have a replica", lambda: all(map(self._read_replica_age_s, PORTS)))

    def _back_up(self) -> None:
        self._out.say("a backup of a running database")
        self._commit("waiting")
        _save("backed-up", self._read_rows("waiting"))
        self._repeat_if_slow("dray volume backup bank/waiting")
        self._commit("waiting")

    def _restore(self) -> None:
        self._repeat_if_slow(f"dray stop bank/waiting {WAIT}")
        self._repeat_if_slow(
            "dray volume restore bank/waiting --at latest --discard-present-data --yes"
        )
        self._repeat_if_slow(f"dray start bank/waiting {WAIT}")
        rows = self._read_rows("waiting")
        expect(rows == _load("backed-up"), "the restored rows are not those of the backup")
        self._out.say(f"the restored database has exactly the {len(rows)} rows of the backup")

    def _cut_power(self) -> None:
        _save("replicated", self._commit("moving"))
        committed_s = self._read_uptime_s()

        def is_replicated() -> bool:
            elapsed_s = self._read_uptime_s() - committed_s  # first, so that it is a lower bound
            age_s = self._read_replica_age_s("moving")
            is_new = age_s is not None and age_s < elapsed_s
            return is_new and bool(self._read_replication("moving").get("is_failover_armed"))

        self._wait("a replica is newer than the commits, and would take over", is_replicated)
        self._outside("dray volume ls")
        nodes = {task["node"] for task in self._tasks("bank")}
        expect(nodes == {self._victim.name}, f"the databases have moved to {nodes}")
        earlier = self._read_rows("waiting")
        _save("unreplicated", self._commit("moving"))
        self._type(self._victim, WRITE_UNSYNCED)
        _save("acknowledged", earlier | self._commit("waiting"))
        self._victim.power_off()
        self._out.say(f"{self._victim.name} has lost power, right after the last commit")

    def _check_failover(self) -> None:
        def has_moved() -> bool:
            tasks = [task for task in self._tasks() if task["service"] in ("web", "moving")]
            return bool(tasks) and all(
                task["state"] == "running" and task["node"] != self._victim.name for task in tasks
            )

        self._wait("the web servers and one database run elsewhere", has_moved)
        rows = self._read_rows("moving")
        expect(_load("replicated") <= rows, "the failover has lost commits that the replica had")
        lost = len(_load("unreplicated") - rows)
        self._out.say(f"all replicated commits are there; {lost} of {COMMITS} later ones are lost")
        _save("after-failover", rows | self._commit("moving"))
        events = self._outside("dray node ls && dray ps && dray events --warnings")
        expect("bank/moving failed over" in events, "no event states the loss")

    def _check_commits(self) -> None:
        rows = self._read_rows("waiting")
        expect(_load("acknowledged") <= rows, "the node has lost acknowledged commits")
        is_kept = _load("after-failover") <= self._read_rows("moving")
        expect(is_kept, "the node's return has undone commits on the promoted replica")
        self._out.say(f"the database that waited has all {len(rows)} acknowledged commits")
        self._outside("dray volume ls")
        probe = self._type(self._victim, "cat /root/probe")
        expect(probe == "synced\n", "an unsynced write reached the disk: fsync was not tested")
        self._out.say("the unsynced write is lost, so the power cut has dropped the page cache")

    def _check_diverged(self) -> None:
        lost = _load("unreplicated") - _load("after-failover")
        if not lost:
            self._out.say("the replica had every commit, so nothing had to be kept")
            return

        def find_key() -> str:
            keys = (volume["key"] for volume in self._list_volumes())
            return next((key for key in keys if key.startswith("moving.diverged")), "")

        self._wait("the old node's copy is a volume of its own", lambda: bool(find_key()))
        self._repeat_if_slow(f"rm -rf wal && dray volume cp bank/{find_key()}:/pg/pg_wal wal")
        wal = b"".join(path.read_bytes() for path in (LAPTOP / "wal").rglob("0*"))
        expect(all(row.encode() in wal for row in lost), "it lacks acknowledged commits")
        self._out.say(f"it has the {len(lost)} commits that the failover lost")

    def _query(self, service: str, *statements: str) -> set[str]:
        """Run each statement as a transaction; retry until all succeed, and return their rows."""
        rows: set[str] = set()

        def run() -> bool:
            done = self._run_sql(self._machines.all[-1], service, statements, timeout_s=300)
            if done.returncode == 0:
                rows.update(done.stdout.split())
            elif self._news.get(service) != done.stdout:
                self._news[service] = done.stdout
                self._out.write(done.stdout)
            return done.returncode == 0

        self._wait(f"{service} has run `{statements[0]}`", run)
        return rows

    def _run_sql(
        self, entry: Machine, service: str, statements: Sequence[str], *, timeout_s: int
    ) -> subprocess.CompletedProcess[str]:
        command = [
            *("chroot", str(build_root()), "/usr/lib/postgresql/15/bin/psql", "-XAtq", "-Ushop"),
            *(f"-h{entry.address}", f"-p{ALL_PORTS[service]}", "-vON_ERROR_STOP=1"),
            *(f"-c{statement}" for statement in statements),
        ]
        return self._machines.outside(f"{VARIABLES} timeout {timeout_s} {shlex.join(command)}")

    def _commit(self, service: str) -> set[str]:
        rows = self._query(service, *[INSERT] * COMMITS)
        expect(len(rows) == COMMITS, f"{len(rows)} of {COMMITS} commits were acknowledged")
        return rows

    def _read_rows(self, service: str) -> set[str]:
        return self._query(service, "select id from payments")

    def _list_volumes(self) -> list[dict[str, Any]]:
        return json.loads(self._quietly("dray volume ls -p bank --format json") or "[]")

    def _read_replication(self, key: str) -> dict[str, Any]:
        states = (volume["replication"] for volume in self._list_volumes() if volume["key"] == key)
        return next(filter(None, states), {})

    def _read_replica_age_s(self, key: str) -> float | None:
        replicas = self._read_replication(key).get("replicas")
        return replicas[0]["age_s"] if replicas else None

    def _read_uptime_s(self) -> float:
        """Read the machines' clock, which is slower than ours if they are emulated."""
        return float(self._victim.run("cat /proc/uptime").stdout.split()[0])

    def _measure_wireguard(self) -> None:
        self._out.say("one TCP stream between two containers, with and without encryption")
        self._repeat_if_slow(f"dray stop -p bank {WAIT}")  # its snapshots would disturb
        self._repeat_if_slow(f"dray cluster network encrypt {WAIT}")
        has_module = all(self._on_each("ip -br link show type wireguard"))
        expect(has_module or self._machines.is_contained, "the kernel's WireGuard is not in use")
        encrypted = self._measure_throughput()
        self._repeat_if_slow(f"dray cluster network encrypt --off {WAIT}")
        ratio = encrypted / self._measure_throughput()
        kind = "kernel WireGuard" if has_module else "wireguard-go"
        self._out.say(f"{kind}: {ratio:.2f} of plain VXLAN's throughput (medians of {SAMPLES})")

    def _measure_throughput(self) -> float:
        """Return the median of what the receiver got in each of the machines' seconds."""
        *_, sender, receiver = self._machines.all
        addresses = {task["node"]: task["address"] for task in self._tasks("ways", "client")}
        listen = "iperf3 -s -1 -D; until ss -Hltn sport 5201 | grep -q .; do sleep 0.1; done"
        self._type(sender, f"{IN_CLIENT} sh -ec '{listen}'")
        done = receiver.run(f"{IN_CLIENT} iperf3 -JRc {addresses[sender.name]} -t {SAMPLES + 1}")
        expect(done.returncode == 0, done.stdout)
        _, *intervals = json.loads(done.stdout)["intervals"]  # the first has TCP's slow start
        rates = [interval["sum"]["bits_per_second"] / 1e6 for interval in intervals[:SAMPLES]]
        self._out.write(f"Mbit/s: {', '.join(f'{rate:.0f}' for rate in rates)}\n")
        return statistics.median(rates)


def _save(name: str, rows: set[str]) -> None:
    (LAPTOP / f"{name}.rows").write_text("\n".join(rows))


def _load(name: str) -> set[str]:
    return set((LAPTOP / f"{name}.rows").read_text().split())
