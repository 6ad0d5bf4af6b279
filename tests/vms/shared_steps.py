"""Types and checks the steps that the stories share: the quick start, restarts and requests."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import IO, Any, Final

from tests.lab.errors import LabError
from tests.vms.cluster import Machines
from tests.vms.machine import Machine
from tests.vms.readme_steps import on_machine, read_steps
from tests.vms.root_filesystem import IMAGES_FILE

__all__ = ["STILL_GOES_ON", "Story", "Transcript", "expect"]

TOP: Final = Path(__file__).parents[2]
WAYS: Final = Path(__file__).with_name("ways.yaml")
STILL_LIMIT_S: Final = 1200.0  # without any news of nodes and tasks: nothing comes any more
LOOK_EVERY_S: Final = 10.0  # each look costs an emulated processor as much as some seconds of rest
STILL_GOES_ON: Final = 4  # of `dray up`: a slow machine needs longer than it waits
REFUSED: Final = 1  # of `dray`: among others when a slow machine loses its leader meanwhile
NODE_BOUND_SERVICES: Final = ("client", "caddy", "waiting")  # global, or with a volume
SLOW_ATTEMPTS: Final = 3  # of a command that an emulated machine may be too slow for
CUT_OFF: Final = 255  # of `ssh`: the machine went down before it could answer
# In a container: asks every way to the service once, and says which did not answer.
ASK: Final = """for way in $*; do
  timeout 20 wget -q -O /dev/null "http://$way/" && echo "$way answers" || echo "$way FAILED"
done"""


class Transcript:
    """What was typed and what it printed: on the terminal as it happens, and in a file."""

    def __init__(self, file: IO[str]) -> None:
        """Write to a file that is open."""
        self._file = file
        self._began_s = time.monotonic()
        self._writing = threading.Lock()

    def say(self, text: str) -> None:
        """Say what comes next, and when."""
        self.write(f"\n# [{time.monotonic() - self._began_s:.0f} s] {text}\n")

    def typed(self, where: str, script: str, printed: str) -> None:
        """Show what was typed somewhere, and what came of it."""
        prompted = "\n".join(f"{where}$ {line}" for line in script.strip().split("\n"))
        self.write(f"{prompted}\n{printed.rstrip()}".rstrip() + "\n")

    def write(self, text: str) -> None:
        """Show some output."""
        with self._writing:
            print(text, end="", flush=True)
            self._file.write(text)
            self._file.flush()


class Story:
    """The steps, each checked."""

    def __init__(self, machines: Machines, transcript: Transcript) -> None:
        """Take machines that are up."""
        self._machines = machines
        self._out = transcript
        self._quick_start = read_steps((TOP / "README.md").read_text())
        self._news: dict[str, object] = {}

    def steps(self) -> Mapping[str, Callable[[], None]]:
        """Return all steps by name, in order; one that does not hold raises `LabError`."""
        return self._list_quick_start_steps()

    # ---- the quick start -------------------------------------------------------------------------

    def _list_quick_start_steps(self) -> Mapping[str, Callable[[], None]]:
        return {
            "new": self._say_what_they_are,
            "bundle": self._show_bundle,
            "cluster": self._create_cluster,
            "deploy": self._deploy,
            "https": self._open_page,
        }

    def _say_what_they_are(self) -> None:
        self._out.say("new machines, with a firewall that lets nobody in but by ssh")
        about = (
            "uname -r; stat -fc %T /sys/fs/cgroup; systemctl --version | head -n 1\n"
            "for name in dray docker python3 etcd ip nft wg zstd btrfs git; do "
            "command -v $name || echo no $name; done"
        )
        self._type(self._machines.all[0], about)
        self._on_each("ufw allow ssh && ufw --force enable")

    def _show_bundle(self) -> None:
        """The bundle was built before the machines started, and `dray` is the checkout's."""
        self._out.say(self._quick_start["bundle"].text)
        self._outside("ls -Lsh dist")

    def _create_cluster(self) -> None:
        step = self._quick_start["cluster"]
        self._out.say(step.text)
        for command in step.commands:
            self._repeat_if_slow(command)
        self._wait("all nodes are ready", self._is_ready)
        self._outside("dray node ls")
        self._type(self._machines.all[0], "ufw status; docker version -f '{{.Server.Version}}'")

    def _deploy(self) -> None:
        step = self._quick_start["deploy"]
        self._out.say(step.text)
        self._load_images()
        for command in step.commands:
            self._repeat_if_slow(command, may_end_with=STILL_GOES_ON)
        self._wait("all of it runs", self._is_whole)

    def _load_images(self) -> None:
        self._on_each(f"docker load -qi {IMAGES_FILE}")  # they reach no registry

    def _open_page(self) -> None:
        step = self._quick_start["https"]
        self._out.say(step.text)
        script = "\n".join(step.commands)
        self._wait("the certificate is served", lambda: bool(self._quietly(script)))
        expect("web-" in self._outside(script), "the page is not the service's")

    def _add_backup_target(self) -> None:
        self._outside("echo correct horse battery >passphrase")
        self._repeat_if_slow(
            f"dray backup-target add offsite sftp://root@{self._machines.all[-1].address}/srv/backups"
            " --ssh-key-file ../key --known-hosts-file known_hosts --passphrase-file passphrase"
            " --replace" + " --no-cluster-backup" * (not self._machines.is_contained)  # it is slow
        )

    def _repeat_if_slow(self, command: str, may_end_with: int = 0) -> None:
        """Type a command; again if it fails on emulated machines, which can lose their leader."""
        for _ in range(0 if self._machines.is_contained else SLOW_ATTEMPTS - 1):
            try:
                self._outside(command, may_end_with)
            except LabError as error:
                self._out.say(f"{error}; it is typed again")
                time.sleep(6 * LOOK_EVERY_S)
            else:
                return
        self._outside(command, may_end_with)

    # ---- what must hold --------------------------------------------------------------------------

    def _try_all_ways(self) -> None:
        """Ask a service from a container on each machine: by address, name, VIP, published port."""
        self._out.say("every way between containers of all machines")
        if not self._tasks("ways", "web"):
            self._outside(f"dray up -f {WAYS}", may_end_with=STILL_GOES_ON)
        self._wait("all of it runs", self._is_whole)
        replicas = self._tasks("ways", "web")
        ways = [each["address"] for each in replicas]
        ways += ["web", "tasks.web", "web.ways.dray.internal"]
        on = {machine.name: machine.address for machine in self._machines.all if machine.is_on()}
        ways += [f"{address}:8080" for address in on.values()]
        self._outside("dray ps -p ways && dray dns web --project ways")
        clients = [task for task in self._tasks("ways", "client") if task["node"] in on]
        expect(len(clients) == len(on), "a machine has nobody who asks")
        for client in clients:
            command = f"dray exec -T ways/client.{client['slot']} sh -c '{ASK}' sh {' '.join(ways)}"
            self._wait(f"all answer a container on {client['node']}", partial(self._ask, command))

    def _ask(self, command: str) -> bool:
        """Return whether every way was answered; no if the way to the container was lost."""
        said = self._outside(command, may_end_with=REFUSED)
        expect(" FAILED\n" not in said, "a way between containers does not work")
        return " answers\n" in said

    def _reboot_all(self) -> None:
        self._out.say("all machines restart at the same moment")
        before = self._machines.each(Machine.boot_id)
        self._on_each("systemctl reboot", may_end_with=CUT_OFF)
        for machine, boot_id in zip(self._machines.all, before, strict=True):
            machine.wait_until_up(boot_id)
        self._expect_whole()

    def _restore_power(self) -> None:
        off = [machine for machine in self._machines.all if not machine.is_on()]
        self._out.say(f"{', '.join(machine.name for machine in off)} has power again")
        for machine in off:
            machine.boot()
            machine.wait_until_up()
        self._expect_whole()

    def switch_to_emulation(self) -> None:
        """Restart contained machines with their own kernel."""
        self._out.say("all machines shut down, and boot with their own kernel")
        self._machines.switch_to_emulation()
        self._type(self._machines.all[0], "uname -r; stat -fc %T /sys/fs/cgroup")
        self._expect_whole()

    def _expect_whole(self) -> None:
        """Wait until all is as before the machines were off; no unit may have failed."""
        failed = self._on_each("systemctl --failed --no-legend --plain")
        expect(not any(failed), "units have failed")
        self._wait("all nodes are ready", self._is_ready)
        self._wait("everything runs again", self._is_whole)
        self._outside("dray node ls && dray ps")

    # ---- looking ---------------------------------------------------------------------------------

    def _is_ready(self) -> bool:
        nodes = json.loads(self._quietly("dray node ls --format json") or "[]")
        conditions = {each["name"]: each["condition"] for each in nodes}
        self._news["nodes"] = conditions
        return list(conditions.values()) == ["ready"] * len(self._machines.all)

    def _is_whole(self) -> bool:
        """Return whether every replica runs, except those bound to a machine without power."""
        on = {machine.name for machine in self._machines.all if machine.is_on()}
        tasks = [
            task
            for task in self._tasks()
            if task["service"] not in NODE_BOUND_SERVICES
            or task["node"] in on
            or len(on) == len(self._machines.all)
        ]
        return bool(tasks) and all(task["state"] == "running" for task in tasks)

    def _tasks(self, project: str = "", service: str = "") -> list[dict[str, Any]]:
        chosen = f"-p {project} {service}" if project else ""
        found: list[dict[str, Any]] = json.loads(
            self._quietly(f"dray ps {chosen} --format json") or "[]"
        )
        self._news["tasks"] = sorted(
            f"{each['service']}.{each['slot']} {each['node']} {each['state']}" for each in found
        )
        return found

    def _wait(self, what: str, is_so: Callable[[], bool]) -> None:
        """Wait for something while there are news, and show how it is when there are none."""
        known: set[str] = set()
        end_s = 0.0
        while not is_so():
            if (news := repr(self._news)) not in known:
                known.add(news)
                end_s = time.monotonic() + STILL_LIMIT_S
            if time.monotonic() > end_s:
                self._outside("dray status; dray node ls; dray ps; dray events --warnings || true")
                self._on_each("systemctl --failed; journalctl -qn 20 -u dray-node -u dray-etcd")
                raise LabError(f"waited {STILL_LIMIT_S:g} s without any news until {what}")
            time.sleep(1.0 if self._machines.is_contained else LOOK_EVERY_S)
        self._out.say(what)

    # ---- typing ----------------------------------------------------------------------------------

    def _on_each(self, script: str, may_end_with: int = 0) -> list[str]:
        """Type something on all machines at the same time, with each one's name and address."""
        return self._machines.each(lambda machine: self._type(machine, script, may_end_with))

    def _type(
        self, machine: Machine, script: str, may_end_with: int = 0, *, is_for_all: bool = False
    ) -> str:
        own = script if is_for_all else on_machine(script, machine.number)
        done = machine.run(f"cd /srv/dray 2>/dev/null; set -e\n{own}")
        self._out.typed(machine.name, own, done.stdout)
        is_well = done.returncode in (0, may_end_with)
        expect(is_well, f"it ended with {done.returncode} on {machine.name}")
        return done.stdout

    def _outside(self, script: str, may_end_with: int = 0) -> str:
        self._out.typed("laptop", script, "")
        done = self._machines.outside(script, self._out.write)
        expect(done.returncode in (0, may_end_with), f"it ended with {done.returncode}")
        return done.stdout

    def _quietly(self, script: str) -> str:
        """Return what a command prints; empty: it failed."""
        done = self._machines.outside(f"{script} 2>/dev/null")
        return "" if done.returncode else done.stdout


def expect(is_so: bool, what: str) -> None:
    """End the story unless something is so."""
    if not is_so:
        raise LabError(what)
