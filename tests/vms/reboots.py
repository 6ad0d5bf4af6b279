"""Reboots one machine by hand and then all with one command, under requests and commits."""

from __future__ import annotations

import itertools
import json
import subprocess
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor

from tests.vms.durability import INSERT, PORTS, Durability
from tests.vms.machine import BOOT_ID, Machine
from tests.vms.shared_steps import REFUSED, expect
from tests.vms.slow_motion_clock import SLOWNESS

PAUSE_S = 0.2  # between a client's requests
REQUEST_TIMEOUT_S = 4  # a failure must show before its machine is back, which takes about 10 s
COMMIT_TIMEOUT_S = 5
SHUTDOWN_MAX_S = 60.0  # of the machines' time; Proxmox gives up after it
REBOOT_TIME_FILE = "/root/reboot-time"


class Reboots(Durability):
    """The quick start, the firewall's rules for a second address, and a rolling reboot."""

    def steps(self) -> Mapping[str, Callable[[], None]]:
        """Return all steps by name, in order; one that does not hold raises `LabError`."""
        return {
            **self._list_quick_start_steps(),
            "allow": self._allow_addresses,
            "ways": self._try_all_ways,
            "databases": self._deploy_databases,
            "handover": self._reboot_by_hand,
            "rolling-reboot": self._reboot_in_turn,
            "ways-again": self._try_all_ways,
        }

    def _allow_addresses(self) -> None:
        self._out.say("a network is admitted and removed; this computer locks itself out and in")
        self._outside("dray cluster allow 198.51.100.0/24")
        expect(all("198.51.100" in text for text in self._on_each("ufw status")), "no rule")
        self._outside("dray cluster allow --remove 198.51.100.0/24")
        self._outside("dray cluster allow --remove --yes")
        expect(
            not any("198.51.100" in text for text in self._on_each("ufw status")), "a rule stays"
        )
        expect("dray cluster allow" in self._outside("dray status", REFUSED), "no hint")
        self._outside("dray cluster allow && dray node ls")

    def _reboot_by_hand(self) -> None:
        self._reboot_with_commits()
        self._expect_moves(1)

    def _reboot_with_commits(self) -> None:
        machine, done = self._victim, threading.Event()
        self._out.say(f"`systemctl reboot` on {machine.name}, which has the databases")
        self._outside("dray node ls")
        is_new_boot = f"grep -qv {machine.boot_id()} {BOOT_ID}"

        def has_booted() -> bool:
            try:
                return machine.run(is_new_boot, 60).returncode == 0
            except subprocess.TimeoutExpired:  # it went down during the login
                return False

        with ThreadPoolExecutor(1) as pool:
            commits = pool.submit(self._commit_until, done)
            try:
                machine.run(f"date +%s >{REBOOT_TIME_FILE}; systemctl reboot")
                self._wait("it is back", has_booted)
            finally:
                done.set()
        self._expect_commits(commits.result())
        self._wait("all nodes are ready", self._is_ready)
        self._expect_quick_shutdown()

    def _expect_quick_shutdown(self) -> None:
        """Both times are by the machine's own clock, in its previous boot."""
        began_s = float(self._victim.run(f"cat {REBOOT_TIME_FILE}").stdout)
        last_entry = self._type(self._victim, "journalctl -q -b -1 -n 1 -o short-unix")
        took_s = float(last_entry.split()[0]) - began_s
        self._out.say(f"the shutdown took {took_s:.0f} s")
        expect(took_s <= SHUTDOWN_MAX_S, "a hypervisor would have cut the power")

    def _expect_commits(self, commits: Mapping[str, set[str]]) -> None:
        for service, rows in commits.items():
            expect(rows <= self._read_rows(service), f"{service} has lost acknowledged commits")
            self._out.say(f"{service} has all {len(rows)} acknowledged commits")

    def _expect_moves(self, count: int) -> None:
        events = self._outside("dray events -p bank --tail 1000")
        for key in PORTS:
            moves = events.count(f"volume bank/{key} moved from")
            expect(moves == count, f"{key} has moved {moves} times instead of {count}")

    def _reboot_in_turn(self) -> None:
        self._out.say("all machines reboot in turn")
        machines, done = self._machines.all, threading.Event()
        boot_ids = self._machines.each(Machine.boot_id)
        with ThreadPoolExecutor(len(machines) + 1) as pool:
            requests = [pool.submit(self._request_until, machine, done) for machine in machines]
            commits = pool.submit(self._commit_until, done)
            try:
                self._outside("dray cluster reboot --yes")
            finally:
                done.set()
        expect(set(boot_ids).isdisjoint(self._machines.each(Machine.boot_id)), "one did not reboot")
        self._expect_whole()
        for machine, results in zip(machines, requests, strict=True):
            runs = [(is_ok, len(list(run))) for is_ok, run in itertools.groupby(results.result())]
            self._out.say(f"requests through {machine.name}, as runs of (succeeded, count): {runs}")
            expect(len(runs) <= 3 and runs[-1][0], "a request failed apart from its own reboot")
        self._expect_commits(commits.result())
        self._expect_moves(2)
        nodes = json.loads(self._quietly("dray node ls --format json"))
        expect(all(node["availability"] == "active" for node in nodes), "a node stays drained")
        expect(len({task["node"] for task in self._tasks("hello")}) == 3, "the spread is uneven")

    def _request_until(self, machine: Machine, done: threading.Event) -> list[bool]:
        results, command = [], f"curl -fsS -m {REQUEST_TIMEOUT_S} http://{machine.address}:8080/"
        while not done.wait(PAUSE_S):
            response = self._machines.outside(command)
            results.append(response.returncode == 0)
            if response.returncode and results[-2:-1] != [False]:
                self._out.write(f"{time.strftime('%T')} {machine.name}: {response.stdout}")
                self._expect_drained(machine)
        return results

    def _expect_drained(self, machine: Machine) -> None:
        """A machine is drained from before its reboot until it is back."""
        nodes = json.loads(self._quietly("dray node ls --format json"))
        drained = [node["name"] for node in nodes if node["availability"] == "drain"]
        expect(drained == [machine.name], f"{machine.name} failed a request; drained: {drained}")

    def _commit_until(self, done: threading.Event) -> dict[str, set[str]]:
        rows: dict[str, set[str]] = {service: set() for service in PORTS}
        timeout_s = COMMIT_TIMEOUT_S * (1 if self._machines.is_contained else SLOWNESS)
        for machine, service in itertools.cycle(itertools.product(self._machines.all, PORTS)):
            if done.wait(PAUSE_S):
                break
            result = self._run_sql(machine, service, [INSERT], timeout_s=timeout_s)
            rows[service].update(() if result.returncode else result.stdout.split())
        return rows
