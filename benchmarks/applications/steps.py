"""Carries out each step under Compose and under dray at the same time."""

from __future__ import annotations

import contextlib
import random
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from typing import Any, Final

from benchmarks.applications.checks import VOLUME_LOSS_S
from benchmarks.applications.hosts import Checkout, Hosts
from benchmarks.applications.installation import Container, Installation
from benchmarks.applications.plan import FIRST_KINDS, Kind, Step
from benchmarks.soak.run import FAILOVER_EVENT
from dray.units import parse_duration
from tests.lab import Host
from tests.lab.errors import LabError

LINK_LOSS_S: Final = 20.0
POWER_CUT_S: Final = 45.0  # longer than dray waits before a failover
MEMORY_PRESSURE_S: Final = 30.0  # after the node has reported it, so that dray can move a task away
CLUSTER_POLL_INTERVAL_S: Final = 4.0  # each poll starts two commands
BAD_RELEASE_S: Final = 40.0  # a release that fails stays deployed for at least this long
TEAMMATE_UIDS: Final = (501, 1001)  # as on a Mac, and in CI
BACKUP_TARGET: Final = "offsite"
# 8 % are available, which is low, but the kernel kills nothing.
_LOW_MEMORY_KB: Final = {
    "MemTotal": 2_000_000,
    **dict.fromkeys(("MemFree", "MemAvailable"), 160_000),
    **dict.fromkeys(("Buffers", "Cached", "Shmem", "Active", "Inactive"), 0),
}


class Operator:
    """Carries out one step for all installations. Each kind of step is a method."""

    def __init__(
        self,
        hosts: Hosts,
        installations: Sequence[Installation],
        step: Step,
        seed: str,
        timeout_s: float,
    ) -> None:
        self._hosts = hosts
        self._all = installations
        self._under_dray = [installation for installation in installations if installation.is_dray]
        self._step = step
        self._seed = seed
        self._timeout_s = timeout_s

    def perform(self) -> None:
        """Carry out the step while the applications are in use."""
        kind = self._step.kind
        with contextlib.ExitStack() as stack:
            if kind not in FIRST_KINDS:
                self._for_all(Installation.use)
            # A restore is meant to undo the writes since its backup.
            if kind not in (*FIRST_KINDS, Kind.BACKUP_AND_RESTORE):
                stack.enter_context(self._keep_writing())
            getattr(self, f"_{kind}")()

    def _for_all(self, call: Callable[[Installation], object]) -> None:
        self._hosts.in_parallel(call, self._all)

    def _for_dray(self, call: Callable[[Installation], object]) -> None:
        self._hosts.in_parallel(call, self._under_dray)

    @contextlib.contextmanager
    def _keep_writing(self) -> Iterator[None]:
        done = threading.Event()
        writers = self._hosts.threads.map(lambda target: target.write_until(done), self._all)
        try:
            yield
        finally:
            done.set()
        list(writers)

    def _choose(self, options: Sequence[Any]) -> Any:
        """Choose by the seed alone, so that both sides and all threads make the same choice."""
        return random.Random(self._seed).choice(options)

    def _choose_container(self, installations: Sequence[Installation]) -> Container:
        containers = [
            container
            for installation in installations
            for container in sorted(installation.list_containers(), key=lambda c: c.service)
        ]
        if not containers:
            raise LabError(f"no container runs before the step {self._step}")
        named = [container for container in containers if container.service == self._step.service]
        return self._choose(named or containers)

    def _choose_node(self) -> Host:
        """Choose the node of a container, and send the users to another one."""
        node = self._choose_container(self._under_dray).host
        entry = self._choose([other for other in self._hosts.nodes if other is not node])
        for installation in self._under_dray:
            installation.driver.address = entry.address
        services = sorted(
            f"{installation.name}/{container.service}"
            for installation in self._under_dray
            for container in installation.list_containers()
            if container.host is node
        )
        self._hosts.report(f"  {node.name} runs {' '.join(services)}; users go to {entry.name}")
        return node

    def _run_for_cluster(self, *arguments: str) -> None:
        result = self._hosts.dray(*arguments)
        for installation in self._under_dray:
            installation.note_output(result)
            installation.expect_success(" ".join(arguments), result)

    def _is_protected(self, volume: dict[str, Any]) -> bool:
        """Return whether a volume has a replica, and can fail over if it is meant to."""
        state = volume["replication"]
        has_replica = any(replica["age_s"] is not None for replica in state["replicas"])
        is_obstructed = state["failover_obstacle"] and volume["node"] != self._hosts.only_manager
        return has_replica and not state["activity"] and not is_obstructed

    def _wait_for_cluster(self) -> None:
        """Wait until the nodes are ready, and each replicated volume has its replica."""
        obstacles: list[str] = []

        def is_ready() -> bool:
            nodes, volumes = self._hosts.query("node", "ls"), self._hosts.query("volume", "ls")
            if nodes is None or volumes is None:
                obstacles[:] = ["it does not respond"]
                return False
            obstacles[:] = [
                f"{node['name']} is {node['condition']}"
                for node in nodes
                if node["condition"] != "ready"
            ] + [
                f"{volume['name']} is not protected: {volume['replication']}"
                for volume in volumes
                if volume["replication"] and not volume["is_stale"] and volume["used_by"]
                if not self._is_protected(volume)
            ]
            return not obstacles

        if not self._hosts.poll(is_ready, 2 * self._timeout_s, CLUSTER_POLL_INTERVAL_S):
            for installation in self._under_dray:
                installation.outcome.cluster_obstacles = obstacles

    # --- the first step ---

    def _import(self) -> None:
        for installation in self._under_dray:
            installation.is_dray = False  # Compose runs it on a node until the import
        self._for_all(Installation.install)
        self._for_all(Installation.use)
        for installation in self._under_dray:
            installation.is_dray = True
        with self._keep_writing():
            self._for_dray(lambda target: target.run("import", "compose", target.name, "--yes"))

    def _up_on_server(self) -> None:
        self._for_all(Installation.install)

    def _up_from_checkout(self) -> None:
        for installation in self._under_dray:
            installation.checkout = Checkout(None, self._hosts.home / installation.name)
        self._for_all(Installation.install)

    # --- the project ---

    def _good_release(self) -> None:
        self._for_all(lambda target: target.edit(target.application.good_release))
        self._for_all(Installation.up)

    def _bad_release(self) -> None:
        def deploy_and_undo(installation: Installation) -> None:
            edit = self._choose(installation.application.bad_releases)
            self._hosts.log(f"{installation.name} gets the bad release {edit}")
            installation.edit(edit)
            began_at_s = time.monotonic()
            is_accepted = installation.up(may_fail=True)
            released = installation.list_containers()
            remaining_s = began_at_s + BAD_RELEASE_S - time.monotonic()
            is_working = installation.wait_until_working(remaining_s)
            # If the old release serves, `dray status` is right to report the failed one.
            if installation.is_dray and not is_working:
                sample = installation.sample_status(released)
                installation.outcome.after_accepted_release = sample if is_accepted else None
            installation.edit(edit, undo=True)
            installation.up()

        self._for_all(deploy_and_undo)

    def _configuration_edit(self) -> None:
        def deploy(installation: Installation) -> None:
            edit = installation.application.configuration_edit
            installation.edit(edit)
            installation.up()
            if edit.path not in ("compose.yaml", ".env"):  # Compose does not read mounted files
                installation.restart()

        self._for_all(deploy)

    def _crash(self) -> None:
        def kill(installation: Installation) -> None:
            container = self._choose_container([installation])
            self._hosts.log(f"{installation.name} loses {container}")
            # After `docker kill`, Docker would not apply the restart policy.
            container.host.exec(["sh", "-c", f"kill -KILL {container.pid}"])
            self._hosts.poll(
                lambda: container not in installation.list_containers(), self._timeout_s
            )

        self._for_all(kill)

    def _stop_and_start(self) -> None:
        self._for_all(lambda target: target.run("stop"))
        self._for_all(lambda target: target.run("start"))

    def _clone(self, installation: Installation, owner: int | None) -> Checkout:
        checkout = Checkout(None, self._hosts.home / self._seed / installation.name)
        installation.check_out(checkout, owner)
        return checkout

    def _other_checkout(self) -> None:
        """Deploy the same files as a teammate, who runs Compose in the server's directory."""

        def deploy(installation: Installation) -> None:
            owner = self._choose(TEAMMATE_UIDS)
            checkout = self._clone(installation, owner) if installation.is_dray else None
            installation.up(checkout=checkout)

        self._for_all(deploy)

    def _tidy_checkout(self) -> None:
        """Deploy from a checkout with a copy of production's files, and again without them."""

        def deploy(installation: Installation) -> None:
            directory = installation.application.host_directory
            if not installation.is_dray or not directory:
                installation.up()
                return
            checkout = self._clone(installation, None)
            copies = checkout.path / directory
            copies.mkdir(parents=True, exist_ok=True)
            (copies / ".gitkeep").touch()
            tracked = set(copies.rglob("*"))
            source = f"{installation.name}/./{directory}:/."
            installation.run("volume", "cp", source, directory, checkout=checkout)
            # dray refuses a copy of a file that the application has changed since.
            installation.up(checkout=checkout, may_fail=True)
            for path in set(copies.rglob("*")) - tracked:
                if not path.is_dir():
                    path.unlink()
            installation.up(checkout=checkout)

        self._for_all(deploy)

    def _host_job(self) -> None:
        """List the project's directory before and after a write, as a backup job would."""

        def read_directory(installation: Installation) -> None:
            checkout, outcome = installation.checkout, installation.outcome
            if not (directory := installation.application.host_directory):
                return
            command = ["find", directory, "-type", "f", "-printf", r"%P %s %T@\n"]
            before = self._hosts.run(command, checkout)
            if installation.write():
                after = self._hosts.run(command, checkout)
                is_retired = "DRAY-RETIRED" in before.stdout or "Permission denied" in before.stderr
                outcome.is_directory_stale = after.stdout == before.stdout
                outcome.is_directory_elsewhere = not checkout.host or is_retired

        self._for_all(read_directory)

    # --- hosts ---

    def _reboot(self) -> None:
        affected = (self._choose_node(), self._hosts.compose_server)
        self._hosts.in_parallel(self._hosts.reboot, affected)
        self._wait_for_cluster()

    def _power_cut(self) -> None:
        began_unix_s = time.time()
        affected = (self._choose_node(), self._hosts.compose_server)
        keeps_leader = affected[0].name != self._hosts.only_manager
        movable = self._list_movable_projects(affected[0]) if keeps_leader else set()
        affected[0].cut()
        cut_at_s = time.monotonic()
        self._hosts.in_parallel(Host.power_off, affected)
        affected[0].heal()
        self._for_dray(lambda target: self._observe_failover(target, target.name in movable))
        self._hosts.in_parallel(self._hosts.boot, affected)
        self._wait_for_cluster()
        events = self._hosts.query("events", "--tail", "1000") or ()
        for installation in self._under_dray:
            losses_s = [
                parse_duration(match[2])
                for event in events
                if datetime.fromisoformat(event["time"]).timestamp() >= began_unix_s
                and event["subject"].partition("/")[0] == installation.name
                and (match := FAILOVER_EVENT.search(event["message"]))
            ]
            installation.outcome.power_cut_at_s = cut_at_s
            installation.outcome.announced_loss_s = max(losses_s, default=None)

    def _list_movable_projects(self, node: Host) -> set[str]:
        """Return the projects that are protected, or have no volume on this node."""
        volumes = self._hosts.query("volume", "ls") or ()
        protected = {volume["project"] for volume in volumes if volume["replication"]}
        tied = {volume["project"] for volume in volumes if volume["node"] == node.name} - protected
        return {installation.name for installation in self._under_dray} - tied

    def _observe_failover(self, installation: Installation, is_expected: bool) -> None:
        """Use an application while a node is off. The node's return would wake stuck clients."""
        began_at_s = time.monotonic()
        if installation.wait_until_working(POWER_CUT_S + (self._timeout_s if is_expected else 0)):
            elapsed_s = time.monotonic() - began_at_s
            self._hosts.report(f"  {installation.name} responds after {elapsed_s:.0f} s")
            if is_expected and installation.run_job():
                elapsed_s = time.monotonic() - began_at_s
                self._hosts.report(f"  {installation.name} completes a job after {elapsed_s:.0f} s")
        else:
            installation.outcome.is_failover_missing = is_expected
            installation.sample_status()

    def _link_loss(self) -> None:
        affected = (self._choose_node(), self._hosts.compose_server)
        self._hosts.in_parallel(Host.cut, affected)
        time.sleep(LINK_LOSS_S)
        self._hosts.in_parallel(Host.heal, affected)
        self._wait_for_cluster()

    # --- dray alone ---

    def _protect(self) -> None:
        loss = ("--volume-loss", f"{VOLUME_LOSS_S}s")
        result = self._hosts.dray("cluster", "protect", "--copies", "2", *loss, "--yes")
        for installation in self._under_dray:
            installation.note_output(result)
            if "The defaults are stored" not in result.stdout:  # some data cannot have replicas
                installation.expect_success("cluster protect", result)
        self._wait_for_cluster()

    def _drain(self) -> None:
        node = self._choose_node()
        movable = self._list_movable_projects(node)
        result = self._hosts.dray("node", "drain", "--wait", node.name)
        for installation in self._under_dray:
            installation.note_output(result)
            if result.returncode != 1:  # which says why the node cannot be switched off
                installation.expect_success("node drain", result)
            if installation.name in movable or not result.returncode:
                containers = installation.list_containers()
                installation.outcome.undrained = {c.service for c in containers if c.host is node}
        self._run_for_cluster("node", "activate", node.name)
        self._wait_for_cluster()

    def _rebalance(self) -> None:
        self._run_for_cluster("cluster", "rebalance", "--apply")

    def _memory_pressure(self) -> None:
        """Let a node report little free memory. Lab hosts share the machine's real memory."""
        node, began_s = self._choose_node(), time.monotonic()
        lines = [f"{name}: {size_kb} kB\n" for name, size_kb in _LOW_MEMORY_KB.items()]
        node.outside_path("/run/meminfo").write_text("".join(lines))
        node.exec(["mount", "--bind", "/run/meminfo", "/proc/meminfo"])

        def is_reported() -> bool:
            nodes = self._hosts.query("node", "ls") or ()
            return any("memory_pressure" in listed["faults"] for listed in nodes)

        if self._hosts.poll(is_reported, self._timeout_s, CLUSTER_POLL_INTERVAL_S):
            time.sleep(MEMORY_PRESSURE_S)
        else:
            for installation in self._under_dray:
                installation.outcome.is_pressure_unreported = True
        node.exec(["umount", "--lazy", "/proc/meminfo"])
        self._wait_for_cluster()
        self._run_for_cluster("events", "--since", f"{time.monotonic() - began_s:.0f}s")

    def _upgrade(self) -> None:
        for node in self._hosts.nodes:
            self._hosts.upgrade(node)
            self._wait_for_cluster()

    def _backup_and_restore(self) -> None:
        passphrase = self._hosts.home / "passphrase"
        if not passphrase.exists():
            passphrase.write_text("correct horse battery")
            target = (BACKUP_TARGET, str(self._hosts.home / "backups"))
            flags = ("--passphrase-file", str(passphrase))
            self._run_for_cluster("backup-target", "add", *target, *flags)
        self._for_dray(self._back_up_and_restore)
        self._wait_for_cluster()

    def _back_up_and_restore(self, installation: Installation) -> None:
        """Back up all volumes, and write one more record, which alone the restore must undo."""
        listed = self._hosts.query("volume", "ls", "-p", installation.name) or ()
        keys = {
            volume["key"]
            for volume in listed
            # dray does not keep an anonymous volume that is empty or has only logs.
            if volume["used_by"] and (volume["generation"] or "@" not in volume["key"])
        }
        volumes = [f"{installation.name}/{key}" for key in sorted(keys)]
        installation.run("stop")
        for volume in volumes:
            installation.run("volume", "backup", volume, "--to", BACKUP_TARGET)
        installation.run("start")
        if installation.outcome.failed_commands or not (later_write := installation.write()):
            return
        installation.run("stop")
        source = ("--from", BACKUP_TARGET, "--at", "latest")
        is_restored = installation.run("volume", "restore", installation.name, *source, "--yes")
        installation.run("start")
        has_later_write = installation.forget(later_write)
        installation.outcome.is_restore_ineffective = is_restored and has_later_write
