"""Checks what depends on cgroup v2, the kernel's WireGuard and systemd.

Run it with `--emulate-from kernel`: the earlier steps only prepare the machines.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

from tests.vms.durability import CREATE, PORTS, WAIT
from tests.vms.machine import Machine
from tests.vms.network import OUTSIDE, address
from tests.vms.reboots import Reboots
from tests.vms.shared_steps import REFUSED, STILL_GOES_ON, WAYS, expect

MEMORY: Final = Path(__file__).with_name("memory.yaml")
IMPORTED: Final = Path(__file__).with_name("imported.yaml")
FLOATING: Final = address(10)
MIB: Final = 1 << 20
STEADY_NEEDED_MIB: Final = range(195, 215)  # its buffer, and its page tables
REPORT_DELAY_S: Final = 30.0  # of the machines' time, until the leader has a new measurement
ELECTION_S: Final = 5.0  # of the machines' time, until one node holds the floating address
STEADY_CGROUP: Final = (
    "/sys/fs/cgroup/system.slice/docker-$(docker ps -q --no-trunc -f label=dray.service=steady)"
    ".scope"
)
DAEMON_PIDS: Final = "systemctl show -P MainPID dray-node dray-scheduler dray-etcd docker"
NODE_UNIT_KILLS: Final = (
    "grep '^oom_kill ' /sys/fs/cgroup/system.slice/dray-node.service/memory.events"
)
DATABASE_STARTS: Final = (
    "docker inspect -f '{{.Name}} {{.State.StartedAt}}' $(docker ps -qf label=dray.project=bank)"
)
ECHO: Final = """import os, socket
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("", 80))
if not os.fork():
    for _ in range(3):
        data, client = server.recvfrom(2000)
        server.sendto(data[:1422], client)"""
# The request fills the nodes' MTU. The reply fits the container's, but not the encrypted tunnel's.
SEND_DATAGRAMS: Final = """import socket, sys
for node in sys.argv[1:]:
    client = socket.socket(type=socket.SOCK_DGRAM)
    client.settimeout(60)
    client.sendto(bytes(1472), (node, 8080))
    print(node, len(client.recv(2000)), "bytes")"""


class Kernel(Reboots):
    """Usage, kills for memory, an import, a power cut and a handover, behind a floating address."""

    def steps(self) -> Mapping[str, Callable[[], None]]:
        """Return all steps by name, in order; one that does not hold raises `LabError`."""
        return {
            **self._list_quick_start_steps(),
            "databases": self._deploy_databases,
            "projects": self._deploy_projects,
            "compose": self._start_compose,
            "guest-agent": self._install_guest_agent,
            "kernel": self._check_kernel,
            "datagrams": self._check_large_datagrams,
            "freeze": self._freeze,
            "client-address": self._check_client_address,
            "usage": self._check_usage,
            "swap": self._check_swap,
            "memory-limit": self._exceed_limit,
            "helper-kill": self._kill_helper,
            "full-node": self._fill_node,
            "import": self._import,
            "holder": self._make_victim_holder,
            "power-cut": self._cut_power,
            "failover": self._check_failover,
            "floating-address": self._check_moved_address,
            "power-back": self._restore_power,
            "commits": self._check_commits,
            "holder-again": self._make_victim_holder,
            "handover": self._hand_over,
            "floating-address-again": self._check_moved_address,
        }

    @property
    def _memory_node(self) -> Machine:
        return self._machines.all[1]

    @property
    def _compose_server(self) -> Machine:
        return self._machines.all[2]

    def _deploy_projects(self) -> None:
        self._out.say("services with a known use of memory, a dashboard and a floating address")
        for path in (WAYS, MEMORY):
            self._outside(f"dray up -f {path}", may_end_with=STILL_GOES_ON)
        self._outside("dray scale -p ways web=1 && dray web enable dray.test")
        self._outside(f"dray ingress address add {FLOATING}")

    def _start_compose(self) -> None:
        self._out.say(f"Docker Compose runs PostgreSQL on {self._compose_server.name}")
        self._type(
            self._compose_server,
            "apt-get install -qy --no-install-recommends docker-compose >/dev/null\n"
            "mkdir -p /srv/legacy && cd /srv/legacy && echo secret >password\n"
            f"echo {shlex.quote(IMPORTED.read_text())} >compose.yaml\n"
            "docker compose up -d",
        )
        self._query("legacy", CREATE)

    def _install_guest_agent(self) -> None:
        install = "apt-get install -qy --no-install-recommends qemu-guest-agent >/dev/null"
        self._type(self._victim, f"{install}; qemu-ga --version")

    def _check_kernel(self) -> None:
        self._out.say("the machines have cgroup v2 under systemd, and the kernel's WireGuard")
        facts = "docker info -f '{{.CgroupDriver}} {{.CgroupVersion}}'; ip link show type wireguard"
        for output in self._on_each(facts):
            expect("systemd 2" in output and "dray-wg" in output, "use --emulate-from kernel")

    # ---- addresses -------------------------------------------------------------------------------

    def _check_client_address(self) -> None:
        """The one replica is on another node for all but one of the nodes' addresses."""
        self._wait("one machine has the floating address", lambda: len(self._list_holders()) == 1)
        self._out.say(f"that is {self._list_holders()[0].name}")
        nodes = [machine.address for machine in self._machines.all if machine.is_on()]
        self._wait("the web server runs", lambda: self._is_running("ways", "web"))
        for entry in (*nodes, FLOATING):
            seen = self._outside(f"curl -fsS -m 120 http://{entry}:8080/cgi-bin/who").split()[-1]
            expect(seen == address(OUTSIDE), f"through {entry}, the client appears as {seen}")
        route = f"--cacert ca.pem --resolve hello.test:443:{FLOATING} https://hello.test"
        self._outside(f"curl -fsS -m 240 {route}")
        # A large response needs the path MTU of both tunnels.
        self._outside("dray exec -T ways/web dd if=/dev/zero of=/www/large bs=1k count=300")
        for entry in (*nodes, FLOATING):
            self._outside(f"curl -fsS -m 120 -o /dev/null http://{entry}:8080/large")
        self._outside("dray ingress status")

    def _check_large_datagrams(self) -> None:
        self._out.say("the first UDP datagram above the tunnel's MTU passes, in both directions")
        [task] = self._tasks("ways", "web")
        [home] = (machine for machine in self._machines.all if machine.name == task["node"])
        container = "$(docker ps -qf label=dray.project=ways -f label=dray.service=web)"
        enter = f"nsenter -n -t $(docker inspect -f '{{{{.State.Pid}}}}' {container})"
        self._type(home, f"{enter} /usr/lib/ufw/python3* -c {shlex.quote(ECHO)} >/dev/null 2>&1")
        nodes = " ".join(machine.address for machine in self._machines.all)
        self._outside(f"python -c {shlex.quote(SEND_DATAGRAMS)} {nodes}")

    def _make_victim_holder(self) -> None:
        """No command chooses the holder, but a keepalived that restarts gives the address up."""

        def is_holder() -> bool:
            if self._list_holders() == [self._victim]:
                return True
            self._machines.each(
                lambda machine: machine is self._victim or machine.run("kill $(pidof keepalived)")
            )
            self._machines.pass_by(ELECTION_S)
            return False

        self._wait(f"{self._victim.name} has the floating address", is_holder)

    def _check_moved_address(self) -> None:
        self._check_client_address()
        expect(self._victim not in self._list_holders(), "the floating address has not moved")

    def _list_holders(self) -> list[Machine]:
        return [
            machine
            for machine in self._machines.all
            if machine.is_on() and machine.run(f"ip -o address show to {FLOATING}").stdout
        ]

    def _is_running(self, project: str, service: str) -> bool:
        return [task["state"] for task in self._tasks(project, service)] == ["running"]

    # ---- memory ----------------------------------------------------------------------------------

    def _read_usage(self) -> dict[str, Any]:
        """Return the usage of memory/steady, as the leader has it."""
        script = (
            "import dataclasses, json, dray\n"
            "with dray.connect() as client:\n"
            "    [task] = client.list_tasks('memory', ['steady'], with_usage=True).tasks\n"
            "    print(json.dumps(dataclasses.asdict(task.usage)))"
        )
        return json.loads(self._quietly(f"python -c {shlex.quote(script)}") or "{}")

    def _expect_usage(self, what: str) -> None:
        def is_measured() -> bool:
            usage = self._read_usage()
            memory, cache = (usage.get(key, 0) // MIB for key in ("memory_bytes", "cache_bytes"))
            self._out.write(f"{memory} MiB, of which {cache} MiB are cache\n")
            return memory - cache in STEADY_NEEDED_MIB

        self._wait(what, is_measured)

    def _check_usage(self) -> None:
        cached = self._type(self._memory_node, f"grep '^file ' {STEADY_CGROUP}/memory.stat")
        expect(int(cached.split()[1]) > 90 * MIB, "its file is not cached")
        self._expect_usage("it needs its buffer of 200 MiB, but not its cached file")
        self._outside("dray top --once")

    def _check_swap(self) -> None:
        self._out.say("the kernel moves the buffer to swap")
        resident = self._type(
            self._memory_node,
            "fallocate -l 300M /swap; chmod 600 /swap; mkswap -q /swap; swapon /swap\n"
            f"echo 300M >{STEADY_CGROUP}/memory.reclaim || true\n"
            f"cat {STEADY_CGROUP}/memory.swap.current {STEADY_CGROUP}/memory.current",
        ).split()[-1]
        expect(int(resident) < 100 * MIB, "it has stayed in memory")
        self._machines.pass_by(REPORT_DELAY_S)
        self._expect_usage("it still needs 200 MiB")
        self._type(self._memory_node, "swapoff /swap; rm /swap")

    def _list_memory_faults(self) -> list[str]:
        nodes = json.loads(self._quietly("dray node ls --format json") or "[]")
        return [node["name"] for node in nodes if "memory_pressure" in node["faults"]]

    def _grow_until_killed(self, service: str) -> str:
        """Return what dray reports once the service runs again."""
        # Not `dray exec`: its keepalive runs in real time, and gives up on a slow machine.
        container = f"$(docker ps -qf label=dray.service={service})"
        self._type(self._memory_node, f"docker exec {container} touch /grow")
        self._wait(
            "it was killed, and runs again",
            lambda: any(
                task["restarts"] and task["state"] == "running"
                for task in self._tasks("memory", service)
            ),
        )
        self._type(self._memory_node, "dmesg | grep -A 1 oom-kill: | tail -n 4")
        return self._outside(f"dray ps -a memory/{service}; dray status", may_end_with=REFUSED)

    def _exceed_limit(self) -> None:
        self._out.say("a container exceeds its own limit")
        report = self._grow_until_killed("limited")
        expect("over its limit" in report, "dray does not name the limit")
        expect(not self._list_memory_faults(), "a node is blamed for a container's limit")

    def _kill_helper(self) -> None:
        self._out.say("the kernel chooses a victim, which is the dashboard's server")
        self._outside(f"dray stop memory/steady {WAIT}")  # a large new container would go first
        machine = self._memory_node
        pids = self._type(machine, DAEMON_PIDS)
        self._type(machine, "echo f >/proc/sysrq-trigger; sleep 2; dmesg | grep Killed | tail -n 1")
        expect(self._type(machine, NODE_UNIT_KILLS) == "oom_kill 1\n", "it chose another")
        expect(self._type(machine, DAEMON_PIDS) == pids, "a daemon was restarted")

    def _fill_node(self) -> None:
        self._out.say("a container without a limit fills its node")
        machine = self._memory_node
        pids = self._type(machine, DAEMON_PIDS)
        self._grow_until_killed("unlimited")
        self._wait("the node reports that", lambda: self._list_memory_faults() == [machine.name])
        report = self._outside("dray status; dray events --warnings", may_end_with=REFUSED)
        expect(f"{machine.name} is stalled" not in report, "the daemons' memory was reclaimed")
        expect(self._type(machine, DAEMON_PIDS) == pids, "a daemon was restarted")
        others = self._tasks("hello") + self._tasks("ways")
        expect(not any(task["restarts"] for task in others), "the kernel has killed another task")
        self._outside("dray down -p memory && dray web disable")

    # ---- data ------------------------------------------------------------------------------------

    def _freeze(self) -> None:
        machine = self._victim
        self._out.say(f"a hypervisor's backup freezes the file systems of {machine.name}")
        commits = {service: self._commit(service) for service in PORTS}
        containers = self._type(machine, DATABASE_STARTS)
        machine.ask_guest_agent("guest-ping")
        count = machine.ask_guest_agent("guest-fsfreeze-freeze")
        status = machine.ask_guest_agent("guest-fsfreeze-status")
        machine.ask_guest_agent("guest-fsfreeze-thaw")
        self._out.say(f"{count} file systems were {status}, and are thawed")
        expect((count, status) == (2, "frozen"), "it has not frozen the disk and the pool")
        self._expect_commits({key: rows | self._commit(key) for key, rows in commits.items()})
        expect(self._type(machine, DATABASE_STARTS) == containers, "a database was restarted")

    def _import(self) -> None:
        self._out.say("dray takes PostgreSQL over from Docker Compose")
        rows = self._commit("legacy")
        self._outside(f"dray import compose legacy --yes {WAIT}")
        expect(rows <= self._read_rows("legacy"), "the import has lost commits")
        listing = "docker ps -f label=com.docker.compose.project=legacy --format '{{.Names}}'"
        running = self._type(self._compose_server, listing)
        expect("legacy-db-1" not in running, "Compose's container still runs")
        self._outside(f"dray ps -p legacy && dray stop -p legacy {WAIT}")

    def _hand_over(self) -> None:
        self._wait(
            "the database that has waited has a replica",
            lambda: self._read_replica_age_s("waiting") is not None,
        )
        self._reboot_with_commits()
        events = self._outside("dray events -p bank --tail 1000")
        expect(events.count("volume bank/waiting moved from") == 1, "it has not moved once")
