"""Carries out the steps of a plan, and records them with what their commands claim."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import itertools
import math
import os
import random
import re
import signal
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from benchmarks.soak import shortages
from benchmarks.soak.check_risk_predictions import fetch_prediction
from benchmarks.soak.clients import DB_PASSWORD
from benchmarks.soak.cluster import TOKEN, Cluster, Interrupted
from benchmarks.soak.history import (
    BAD_RELEASE,
    HANDED_OVER,
    Command,
    DataRevert,
    Interruption,
    Kind,
    Operation,
    Poll,
    Recorder,
    SetAside,
    to_ranges,
)
from benchmarks.soak.journal import disturb_deployment
from benchmarks.soak.observer import Observer, list_processes
from benchmarks.soak.plan import Step
from benchmarks.soak.report_collection import fetch_report
from benchmarks.soak.timeline import (
    JOURNAL,
    PROXY,
    REPLICAS,
    REPLICATED,
    REPORT_DELAY_S,
    SINGLETON,
    STATEFUL,
    VOLUME_LOSS_S,
)
from benchmarks.soak.volume_inspection import (
    VOLUMES,
    Listing,
    find_last_backup,
    list_set_aside,
    list_volumes,
    read_ledger,
)
from tests.lab.host import Host
from tests.lab.images import BUSYBOX

WAIT: Final = ("--timeout", "120s")
ATTEMPTS_MAX: Final = 8  # of commands that a user would repeat until they succeed
RETRY_INTERVAL_S: Final = 5.0
RESTART_TIMEOUT_S: Final = 60.0
FAILOVER_TIMEOUT_S: Final = 45.0
SHUTDOWN_TIMEOUT_S: Final = 120.0
DAMAGE_TIMEOUT_S: Final = 90.0  # from the boot until `dray status` names the container
_LIST_IDS: Final = ("docker", "ps", "--quiet")
_INSPECT_LAYER: Final = ("docker", "inspect", "-f", "{{.GraphDriver.Data.UpperDir}}")
FENCE_TIMEOUT_S: Final = 20.0
SETTLE_TIMEOUT_S: Final = 120.0  # for the cluster to finish what an interrupted command began
QUIET_S: Final = 10.0  # after so long without a sign of it, an operation counts as not begun
POLL_INTERVAL_S: Final = 0.3
_FENCE: Final = "\0dray.node.fence.process\0"
# Not wireguard-go, which stands in for the kernel, nor the singletons' guard.
_DRAY_PROCESS: Final = r"\0-m\0dray\.|^[^\0]*\b(etcd|restic)\0"
_BACKUP_ID: Final = re.compile(r": backup ([0-9a-f]{8}) ")
_METRICS_PORTS: Final = {"scheduler": 7402, "node": 7403}
_ON_PLAIN_VOLUME: Final = "db"  # a directory is neither moved nor listed with its operation
# What cannot run beside a successor, and so stops when its node is drained.
_STOPPED_BY_DRAIN: Final = (*STATEFUL, REPLICATED, SINGLETON, PROXY)
_DEFECTS: Final = (
    "crash",
    "unhealthy",
    "missing_image",
    "migration",
    "migration_and_secret",
    "crash_loop",
)
_CLOCK_JUMPS_S: Final = (-3600, -90, 90, 3600, 70 * 86_400)


@dataclass(slots=True)
class Action:
    """An operation in progress: its source of choices, and the fields of its record."""

    kind: Kind
    rng: random.Random
    fields: dict[str, Any] = field(default_factory=dict)


class Operator:
    """A user and the bad luck that follows them. Each kind of operation is a method."""

    def __init__(self, cluster: Cluster, observer: Observer, recorder: Recorder) -> None:
        self._cluster = cluster
        self._observer = observer
        self._recorder = recorder
        self._numbers = itertools.count(2)
        self._lock = threading.Lock()
        self._busy: set[Host] = set()
        self._has_history = False
        self._up_flags: tuple[str, ...] = ()
        self._reverted_since = 0.0  # when the `up` began whose writes a revert may have set aside
        self._is_collected = True  # False: a fault has kept the last set-aside volume unread
        self._is_reverting = False
        self._is_encrypted = True  # as `dray init` leaves it; False after a failed change too
        self.is_deployed = False
        """Whether the last command that changed the project succeeded."""
        self._variables = {
            "REGISTRY": cluster.registry.address,
            "WEB_TAG": "1",
            "BILLING_IMAGE": BUSYBOX.reference,
            "ROUTE_VERSION": "1",
            "WEB_REPLICAS": "2",
            **{f"{name}_RELEASE": "1" for name in ("WEB", "WORKER", "MIGRATE", "BILLING", "DB")},
            "CART_RELEASE": "0",  # that of no other service
            **{f"{name}_DEFECT": "" for name in ("WEB", "WORKER", "MIGRATE")},
        }

    def install(self) -> None:
        """Deploy the shop for the first time."""
        (self._cluster.project / "secrets").mkdir()
        self._write_secret("db_password", DB_PASSWORD)
        self._write_secret("api_key", "key-1")
        self._write_variables()
        passphrase = self._cluster.home / "passphrase"
        passphrase.write_text("correct horse battery")
        target = ("offsite", str(self._cluster.home / "backups"), "--passphrase-file")
        self._cluster.require("backup-target", "add", *target, str(passphrase))
        self._cluster.require("up")
        self.is_deployed = True

    def perform(self, step: Step) -> Operation | None:
        """Carry out a step and record it; None if no host was free for it."""
        action = Action(step.kind, random.Random(step.seed), {"start": time.time()})
        try:
            getattr(self, f"_{step.kind}")(action)
        except _NoHost:
            return None
        except Interrupted:
            action.fields["succeeded"] = False
        operation = Operation(step.kind, end=time.time(), **action.fields)
        self._recorder.add(operation)
        return operation

    # --- commands ---

    def _run(
        self,
        action: Action,
        *arguments: str,
        on: Host | None = None,
        token: str = "",
        interrupt_after_s: float = math.inf,
        **claims: Any,
    ) -> Command:
        start = time.time()
        environment = {"DRAY_TOKEN": token} if token else {}
        result = self._cluster.dray(
            *arguments, on=on, environment=environment, interrupt_after_s=interrupt_after_s
        )
        output = (result.stdout + result.stderr)[-4000:]
        claims["interrupted"] = result.interrupted
        command = Command(
            action.kind, arguments, start, time.time(), result.returncode, output, **claims
        )
        self._recorder.add(dataclasses.replace(command, output=TOKEN.sub("TOKEN", output)))
        if command.exit_code and not command.interrupted and not command.refusal:
            action.fields["succeeded"] = False
        return command

    def _retry(self, action: Action, *arguments: str, **options: Any) -> Command:
        for _ in range(ATTEMPTS_MAX):
            command = self._run(action, *arguments, **options)
            if not command.exit_code:
                break
            self._cluster.sleep(RETRY_INTERVAL_S)
        return command

    def _write_secret(self, name: str, value: str) -> None:
        (self._cluster.project / "secrets" / name).write_text(value)

    def _write_variables(self, **overrides: str) -> None:
        lines = [f"{name}={value}\n" for name, value in {**self._variables, **overrides}.items()]
        (self._cluster.project / ".env").write_text("".join(lines))

    def _up(self, action: Action, wait: Sequence[str] = WAIT, **claims: Any) -> Command:
        """Deploy the good files; by default that claims the current release of `web`."""
        replicas = action.fields["scales_to"] = int(self._variables["WEB_REPLICAS"])
        web = {"service": "web", "replicas": replicas, "release": self._variables["WEB_RELEASE"]}
        claims = {**web, "route": self._variables["ROUTE_VERSION"], **claims}
        self._write_variables()
        command = self._run(action, "up", *wait, *self._up_flags, **claims)
        self.is_deployed = not command.exit_code
        if self.is_deployed:
            self._up_flags = ()
        return command

    def _name(self, service: str) -> str:
        return self._cluster.database if service == "db" else service

    def _stop(self, action: Action, service: str) -> bool:
        return not self._run(action, "stop", self._name(service), *WAIT, service=service).exit_code

    def _start(self, action: Action, service: str, host: str = "") -> None:
        claims = {"service": service, "replicas": 1, "host": host}
        self._retry(action, "start", self._name(service), *WAIT, **claims)

    def _up_bad(self, action: Action, defect: str) -> None:
        """Deploy a release of `web` that cannot run."""
        release = f"{BAD_RELEASE}-{next(self._numbers)}"
        overrides = {
            "missing_image": {"WEB_RELEASE": release, "WEB_TAG": release},
            "migration": {"WEB_RELEASE": release, "MIGRATE_DEFECT": "crash"},
            "migration_and_secret": {"MIGRATE_DEFECT": "crash"},
        }.get(defect, {"WEB_RELEASE": release, "WEB_DEFECT": defect})
        if defect == "migration_and_secret":
            self._write_secret("api_key", release)
        action.fields["scales_to"] = int(self._variables["WEB_REPLICAS"])
        self._write_variables(**overrides)
        claims = {"service": "web", "release": release, "is_blocked": "MIGRATE_DEFECT" in overrides}
        self._run(action, "up", "--timeout", "60s", may_fail=True, **claims)

    # --- the project ---

    def _release(self, action: Action, *services: str) -> None:
        release = action.fields["detail"] = str(next(self._numbers))
        self._variables.update({f"{service.upper()}_RELEASE": release for service in services})

    def _deploy(self, action: Action) -> None:
        self._release(action, "web", "worker", "migrate", SINGLETON)
        action.fields["stops"] = [SINGLETON]
        self._up(action)
        self._has_history |= self.is_deployed

    def _deploy_database(self, action: Action) -> None:
        self._release(action, "db", "migrate")
        action.fields["stops"] = ["db"]
        self._up(action, service="db", replicas=1, release=self._variables["DB_RELEASE"])

    def _deploy_bad(self, action: Action) -> None:
        defect = action.fields["detail"] = action.rng.choice(_DEFECTS)
        if defect == "crash_loop":  # it runs long enough for `up` to succeed
            release = f"{BAD_RELEASE}-{next(self._numbers)}"
            action.fields["scales_to"] = int(self._variables["WEB_REPLICAS"])
            self._write_variables(WORKER_RELEASE=release, WORKER_DEFECT=defect)
            self._run(action, "up", "--timeout", "60s", may_fail=True)
            self._cluster.sleep(60)
        else:
            self._up_bad(action, defect)
        self._up(action)

    def _change_secret(self, action: Action) -> None:
        self._write_secret("api_key", f"key-{next(self._numbers)}")
        self._up(action, replaces=True)

    def _change_config(self, action: Action) -> None:
        with (self._cluster.project / "nginx.conf").open("a") as config:
            config.write(f"# change {next(self._numbers)}\n")
        self._up(action, service="nginx", replicas=REPLICAS["nginx"], release="", replaces=True)

    def _revert(self, action: Action) -> None:
        if not self._has_history:
            self._deploy(action)
        if action.rng.random() < 0.5:
            action.fields["detail"] = "after a bad release"
            self._up_bad(action, "crash")
        replicas = action.fields["scales_to"] = REPLICAS["web"]  # the fewest that it ever had
        claims = {"service": "web", "replicas": replicas, "may_fail": not self._has_history}
        self.is_deployed = not self._run(action, "revert", "web", *WAIT, **claims).exit_code

    def _scale(self, action: Action) -> None:
        replicas = 3 if self._variables["WEB_REPLICAS"] == "2" else 2
        self._variables["WEB_REPLICAS"] = str(replicas)
        action.fields.update(scales_to=replicas, detail=f"web={replicas}")
        claims = {"service": "web", "replicas": replicas, "may_fail": not self.is_deployed}
        command = self._run(action, "scale", f"web={replicas}", *WAIT, **claims)
        self.is_deployed &= not command.exit_code

    def _move_volume(self, action: Action) -> None:
        service = _ON_PLAIN_VOLUME
        volume = VOLUMES[service]
        candidates = [host for host in self._cluster.hosts if not _has_volume(host, volume)]
        with self._reserve(action.rng.sample(candidates, len(candidates))) as target:
            action.fields.update(stops=[service], detail=f"{volume} to {target.name}")
            if self._stop(action, service):
                self._run(action, "volume", "move", f"shop/{volume}", target.name)
            self._start(action, service)

    def _back_up(self, action: Action) -> None:
        """Back up a database under load; its clients must not notice more than a pause."""
        volume = f"shop/{VOLUMES[action.rng.choice(STATEFUL)]}"
        action.fields.update(detail=volume)
        if not self._run(action, "volume", "backup", volume).exit_code:
            self._run(action, "volume", "verify", volume)

    def _restore_volume(self, action: Action) -> None:
        """Replace a stopped database by its own backup: no acknowledged write may be lost."""
        service = action.rng.choice(STATEFUL)
        volume = f"shop/{VOLUMES[service]}"
        action.fields.update(stops=[service], detail=volume)
        if self._stop(action, service) and (backup_id := self._take_backup(action, volume)):
            self._run(action, "volume", "restore", volume, "--at", backup_id, "--yes")
        self._start(action, service)

    def _take_backup(self, action: Action, volume: str) -> str:
        """Return the id of a new backup; "" if that failed."""
        backup = self._run(action, "volume", "backup", volume)
        match = _BACKUP_ID.search(backup.output)
        return match[1] if match and not backup.exit_code else ""

    # --- other doors, slow images and routes ---

    def _update_by_docker(self, action: Action, service: str, *flags: str) -> None:
        """Deploy a service's current release with `docker service update`."""
        release = self._variables[f"{service.upper()}_RELEASE"]
        label = ("--container-label-add", f"shop.release={release}")
        arguments = ("service", "update", "--with-registry-auth", *label, *flags, f"shop_{service}")
        claims = {"service": service, "replicas": REPLICAS[service], "release": release}
        with self._reserve(action.rng.sample(self._cluster.hosts, len(self._cluster.hosts))) as on:
            start = time.time()
            result = self._cluster.docker(*arguments, on=on)
            outcome = (time.time(), result.returncode, (result.stdout + result.stderr)[-4000:])
        claims.update(program="docker", may_fail=not self.is_deployed)
        self._recorder.add(Command(action.kind, arguments, start, *outcome, **claims))
        if result.returncode:
            action.fields["succeeded"] = False

    def _deploy_docker(self, action: Action) -> None:
        """Update `web` (start-first) or the singleton (stop-first), and deploy the same by file."""
        service = action.rng.choice(["web", "web", SINGLETON])
        self._release(action, service)
        release = action.fields["detail"]
        action.fields.update(detail=f"{service} {release}", stops=[service] * (service != "web"))
        flags = ("--env-add", f"RELEASE={release}") if service == "web" else ()
        self._update_by_docker(action, service, *flags)
        self._up(action)

    def _slow_registry(self, action: Action) -> None:
        """Give the singleton an image that cannot arrive yet; until then, it must not stop."""
        cluster, duration_s = self._cluster, action.rng.uniform(20, shortages.SLOW_S_MAX)
        door = action.rng.choice([Kind.DEPLOY, Kind.DEPLOY_DOCKER])
        with self._reserve(self._rank_hosts(action)) as host:
            name = f"shop/billing:{next(self._numbers)}"
            image = shortages.push_new_image(host, cluster.second_registry, name)
        self._variables["BILLING_IMAGE"] = image
        self._release(action, SINGLETON)
        claims = {"service": SINGLETON, "replicas": 1, "release": action.fields["detail"]}

        def deploy() -> None:
            if door is Kind.DEPLOY_DOCKER:
                self._update_by_docker(action, SINGLETON, "--image", image)
            self._up(action, **claims)

        detail = f"{duration_s:.0f} s, {door}"
        with ThreadPoolExecutor(1) as pool:
            with shortages.slow_registry(cluster.lab):
                deployment = pool.submit(deploy)
                cluster.sleep(duration_s)
                fast_again = time.time()
            deployment.result()
        action.fields["detail"] = detail
        succeeded = action.fields.get("succeeded", True)
        self._recorder.add(
            Operation(door, fast_again, time.time(), stops=[SINGLETON], succeeded=succeeded)
        )

    def _change_route(self, action: Action, wait: Sequence[str] = WAIT, **claims: Any) -> None:
        """Change a header of the shop's route, which the probes see on every host."""
        self._variables["ROUTE_VERSION"] = action.fields["detail"] = str(next(self._numbers))
        self._up(action, wait, **claims)

    def _reject_route(self, action: Action) -> None:
        """Change the route while one proxy rejects every configuration, and again afterwards."""
        names = {start.host for start in self._observer.running_containers(PROXY)}
        hosts = [host for host in self._rank_hosts(action) if host.name in names]
        with self._reserve(hosts) as host, shortages.rejecting_proxy(host):
            action.fields["host"] = host.name
            self._change_route(action, ("--timeout", "20s"), may_fail=True)
            self._cluster.sleep(REPORT_DELAY_S + RETRY_INTERVAL_S)
            self._recorder.add(fetch_report(self._cluster, "explain", "nginx"))
            self._cluster.sleep(RETRY_INTERVAL_S)  # for a probe after the report
        self._cluster.sleep(REPORT_DELAY_S)  # until then, the rejection may still be reported
        self._up(action)

    # --- one writer ---

    def _write_database(self, name: str) -> None:
        """Give PostgreSQL's service a name, and keep `db` as its host name."""
        alias = "" if name == "db" else "    networks: {default: {aliases: [db]}}\n"
        self._cluster.write_compose_file(
            ("\n  db:\n", f"\n  {name}:\n{alias}"), (" db: {condition", f" {name}: {{condition")
        )

    def _rename_database(self, action: Action) -> None:
        """Rename the service, and remove the old one; the new server must wait for it."""
        name = self._cluster.database = "postgres" if self._cluster.database == "db" else "db"
        action.fields.update(stops=["db"], detail=f"to {name}")
        self._write_database(name)
        self._up_flags = ("--remove-orphans",)
        claims = {"service": "db", "replicas": 1, "release": self._variables["DB_RELEASE"]}
        self._up(action, replaces=True, **claims)
        for _ in range(ATTEMPTS_MAX):  # later commands use the new name
            if not self.is_deployed:
                self._cluster.sleep(RETRY_INTERVAL_S)
                self._up(action, **claims)

    def _double_database(self, action: Action) -> None:
        """Ask for a second server on the volume: by scaling, and by a rename that keeps the old."""
        name, volume = self._cluster.database, VOLUMES["db"]
        if not self._run(action, "scale", f"{name}=2", *WAIT, refusal=volume).exit_code:
            self._retry(action, "scale", f"{name}=1", *WAIT)
        # With another port, so that only the volume is a reason to refuse it.
        self._cluster.write_compose_file(
            ("\n  db:\n", "\n  pg:\n"), (" db: {condition", " pg: {condition"), ("5432:", "5433:")
        )
        self._write_variables()
        action.fields["scales_to"] = int(self._variables["WEB_REPLICAS"])
        renamed = self._run(action, "up", *WAIT, refusal=volume)
        self._write_database(name)
        if not renamed.exit_code or volume not in renamed.output:  # it may have been applied
            self._up_flags = ("--remove-orphans",)
            self._up(action)

    def _disturb_deploy(self, action: Action) -> None:
        """Update the journal while Docker stops and starts its container."""
        running = {item.host: item.container for item in self._observer.running_containers(JOURNAL)}
        with self._reserve([host for host in self._cluster.hosts if host.name in running]) as host:
            action.fields["host"] = host.name
            action.fields["detail"] = disturb_deployment(
                self._cluster, host, running[host.name], next(self._numbers), action.rng
            )

    # --- reverts of data ---

    def _revert_data(self, action: Action, interrupt_after_s: float = math.inf) -> None:
        """Deploy a release of the cart, let it take writes, and undo both."""
        earlier = self._variables["CART_RELEASE"]
        # First deploy whatever else differs, so that the revert undoes only the cart.
        if self._up(action).exit_code:
            return
        self._release(action, REPLICATED)
        action.fields["stops"] = [REPLICATED]
        cart = {"service": REPLICATED, "replicas": 1}
        deployment = self._up(action, release=self._variables["CART_RELEASE"], **cart)
        if deployment.exit_code:
            return
        self._cluster.sleep(action.rng.uniform(2, 12))  # with or without a newer replica
        self._is_reverting = True
        if self._is_collected:
            self._reverted_since = deployment.start
        self._recorder.add(DataRevert(time.time(), deployment.end, earlier))
        is_done = self._run_interrupted(
            action,
            ("revert", "-p", "shop", "--with-data", "--yes", *WAIT),
            interrupt_after_s,
            VOLUMES[REPLICATED],
            lambda listing: bool(list_set_aside(listing)),
            release=earlier,
            **cart,
        )
        self._is_collected = self.collect_set_aside() or (self._is_collected and not is_done)
        self._is_reverting = False
        self._up(action, release=self._variables["CART_RELEASE"], **cart)

    def collect_set_aside(self) -> bool:
        """Record the writes that reverts have kept, and remove them; return whether it did so."""
        for _ in range(ATTEMPTS_MAX if self._reverted_since else 0):
            listing = list_volumes(self._cluster)
            keys = list_set_aside(listing)
            if VOLUMES[REPLICATED] in listing and all(map(self._rescue, keys)):
                return bool(keys)
            self._cluster.sleep(RETRY_INTERVAL_S)
        return False

    def _rescue(self, key: str) -> bool:
        with tempfile.TemporaryDirectory(dir=self._cluster.home) as directory:
            if self._cluster.dray("volume", "cp", f"shop/{key}:/", directory).returncode:
                return False
            ranges = to_ranges(read_ledger(Path(directory)))
        self._recorder.add(SetAside(self._reverted_since, ranges))
        return not self._cluster.dray("volume", "rm", f"shop/{key}", "--yes").returncode

    # --- Ctrl-C ---

    def _run_interrupted(
        self,
        action: Action,
        arguments: Sequence[str],
        after_s: float,
        volume: str,
        is_done: Callable[[Listing], bool],
        *,
        starts: str = "",
        **claims: Any,
    ) -> bool:
        """Run a command on a volume until Ctrl-C, and watch what the cluster does then.

        Args:
            action: The operation.
            arguments: The command.
            after_s: When it gets SIGINT, unless it has exited.
            volume: The volume's key.
            is_done: Tells whether the command's result is there.
            starts: A stopped service to start at once; it must wait for the operation.
            claims: The containers that run once it is done.

        Returns:
            Whether it is done.
        """
        command = self._run(action, *arguments, interrupt_after_s=after_s, **claims)
        if not command.exit_code:
            return True
        if starts:
            self._run(action, "start", self._name(starts), "--detach")
        has_result = self._poll_volume(volume, is_done)
        if has_result and claims:
            self._await(lambda: self._is_running(**claims), SETTLE_TIMEOUT_S)
        if command.interrupted:
            self._recorder.add(
                Interruption(action.kind, command.start, time.time(), volume, **claims)
            )
        return has_result

    def _poll_volume(self, volume: str, is_done: Callable[[Listing], bool]) -> bool:
        """Record listings until no operation runs, and return whether it has left its result."""
        deadline, idle_times, has_result = time.time() + SETTLE_TIMEOUT_S, [], False
        while time.time() < deadline:
            listing = list_volumes(self._cluster)
            if volume in listing:
                operation, has_result = listing[volume]["operation"], is_done(listing)
                self._recorder.add(Poll(time.time(), volume, operation, has_result))
                idle_times = [] if operation else [*idle_times, time.time()]
                if idle_times and (has_result or time.time() - idle_times[0] > QUIET_S):
                    break
            self._cluster.sleep(POLL_INTERVAL_S)
        return has_result

    def _is_running(self, service: str, replicas: int, release: str = "", host: str = "") -> bool:
        running = self._observer.running_containers(service)
        return len(running) >= replicas and all(
            release in ("", start.release) and host in ("", start.host) for start in running
        )

    def _await(self, is_so: Callable[[], bool], timeout_s: float) -> bool:
        deadline = time.monotonic() + timeout_s
        while not is_so():
            if time.monotonic() > deadline:
                return False
            self._cluster.sleep(POLL_INTERVAL_S)
        return True

    def _interrupt_deploy(self, action: Action) -> None:
        self._release(action, "web", "worker", "migrate", SINGLETON)
        action.fields["stops"] = [SINGLETON]
        command = self._up(action, interrupt_after_s=_choose_delay_s(action, 20))
        if command.interrupted:
            web = {"service": "web", "replicas": command.replicas, "release": command.release}

            def has_begun() -> bool:
                starts = (self._observer.running_containers(name) for name in ("web", SINGLETON))
                return any(start.release == command.release for start in itertools.chain(*starts))

            if self._await(has_begun, 2 * QUIET_S):
                self._await(lambda: self._is_running(**web), SETTLE_TIMEOUT_S)
            self._recorder.add(Interruption(action.kind, command.start, time.time(), **web))
            self._up(action)
        self._has_history |= self.is_deployed

    def _interrupt_move(self, action: Action) -> None:
        """Move the replicated volume with its service, or a plain one whose service is stopped."""
        service = action.rng.choice([_ON_PLAIN_VOLUME, REPLICATED])
        volume, is_plain = VOLUMES[service], service in STATEFUL
        candidates = [host for host in self._cluster.hosts if not _has_volume(host, volume)]
        with self._reserve(action.rng.sample(candidates, len(candidates))) as target:
            action.fields.update(stops=[service], detail=f"{volume} to {target.name}")
            move = functools.partial(
                self._run_interrupted,
                action,
                ("volume", "move", f"shop/{volume}", target.name),
                _choose_delay_s(action, 8),
                volume,
                lambda listing: listing[volume]["node"] == target.name,
            )
            if not is_plain:
                move(service=service, replicas=1, host=target.name)
                return
            starts = action.rng.choice(["", service])
            has_moved = self._stop(action, service) and move(starts=starts)
            self._start(action, service, target.name if has_moved else "")

    def _interrupt_backup(self, action: Action) -> None:
        volume = action.fields["detail"] = VOLUMES[_ON_PLAIN_VOLUME]
        before = list_volumes(self._cluster)
        if volume in before and self._run_interrupted(
            action,
            ("volume", "backup", f"shop/{volume}"),
            _choose_delay_s(action, 8),
            volume,
            lambda listing: find_last_backup(listing[volume]) != find_last_backup(before[volume]),
        ):
            self._run(action, "volume", "verify", f"shop/{volume}")

    def _interrupt_restore(self, action: Action) -> None:
        """Restore a stopped database from its own backup, which lacks only a marker file."""
        service = _ON_PLAIN_VOLUME
        volume = VOLUMES[service]
        action.fields.update(stops=[service], detail=volume)
        if self._stop(action, service) and (backup := self._take_backup(action, f"shop/{volume}")):
            path = f"/var/lib/docker/volumes/shop_{volume}/_data/marker-{next(self._numbers)}"
            hosts = [host for host in self._cluster.hosts if _has_volume(host, volume)]
            markers = [host.outside_path(path) for host in hosts]  # also of stale copies
            for marker in markers:
                marker.touch()
            self._run_interrupted(
                action,
                ("volume", "restore", f"shop/{volume}", "--at", backup, "--yes"),
                _choose_delay_s(action, 12),
                volume,
                lambda _: not all(marker.exists() for marker in markers),
                starts=action.rng.choice(["", service]),
            )
        self._start(action, service)

    def _interrupt_revert(self, action: Action) -> None:
        self._revert_data(action, _choose_delay_s(action, 8))

    # --- nodes ---

    def _rank_hosts(self, action: Action) -> list[Host]:
        """Return all hosts in a random order, those of a random service first."""
        service = action.rng.choice(["", "web", *REPLICAS])
        names = {start.host for start in self._observer.running_containers(service)}
        hosts = action.rng.sample(self._cluster.hosts, len(self._cluster.hosts))
        return sorted(hosts, key=lambda host: host.name not in names)

    @contextlib.contextmanager
    def _reserve(self, candidates: Sequence[Host]) -> Iterator[Host]:
        """Hold the first free host, so that no power cut hits a command that runs on it."""
        with self._lock:
            host = next((host for host in candidates if host not in self._busy), None)
            if host is None:
                raise _NoHost
            self._busy.add(host)
        try:
            yield host
        finally:
            self._busy.remove(host)

    @contextlib.contextmanager
    def _target(self, action: Action) -> Iterator[Host]:
        with self._reserve(self._rank_hosts(action)) as host:
            action.fields["host"] = host.name
            yield host

    def _drain(self, action: Action) -> None:
        host = self._rank_hosts(action)[0]
        action.fields.update(host=host.name, stops=_STOPPED_BY_DRAIN)
        self._run(action, "node", "drain", host.name)
        self._cluster.sleep(action.rng.uniform(2, 25))
        self._retry(action, "node", "activate", host.name)

    def _change_encryption(self, action: Action) -> None:
        """Mostly rotate the keys; or switch off, and on again. It excuses no broken connection."""
        words = ["encrypt"]
        if self._is_encrypted:
            words = action.rng.choices([["rotate-key"], ["encrypt", "--off"]], (4, 1))[0]
        action.fields["detail"] = " ".join(words)
        command = self._run(action, "cluster", "network", *words, *WAIT)
        self._is_encrypted = not command.exit_code and "--off" not in words

    def _restart_daemon(self, action: Action) -> None:
        """Stop daemons as an upgrade does; `dray daemon` starts them again."""
        with self._target(action) as host:
            daemons = ["node", "scheduler"] if host in self._cluster.managers else ["node"]
            daemons = daemons[: action.rng.choice([1, 2])]
            action.fields["detail"] = " and ".join(daemons)
            old = {pid for daemon in daemons for pid in _find_daemon(host, daemon)}
            for pid in old:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGTERM)
            _await_daemons(self._cluster, host, daemons, old)

    def _replace_manager(self, action: Action) -> None:
        """Remove a manager, by `dray leave` or after it was lost, and let it join as a new one."""
        managers = self._cluster.managers
        # What a revert sets aside is not replicated.
        kept = [VOLUMES[name] for name in (VOLUMES if self._is_reverting else STATEFUL)]
        candidates = [
            host
            for host in action.rng.sample(managers, len(managers))
            if not any(_has_volume(host, volume) for volume in (*kept, "dumps"))
        ]
        with self._reserve(candidates) as host:
            action.fields.update(host=host.name, stops=_STOPPED_BY_DRAIN, detail="leave")
            flags = ["--yes", *WAIT]
            # Its replica may be too old, and then a lost node takes the data with it.
            if action.rng.random() < 0.5 and not _has_volume(host, "cartdata"):
                action.fields.update(stops=["*"], detail="lost")
                self._recorder.add(fetch_prediction(self._cluster, host.name))
                start = time.time()
                with self._powered_off(host):
                    self._retry(action, "node", "rm", "--force", host.name)
                self._recorder.add(Operation(Kind.POWER_CUT, start, time.time(), host.name))
                self._cluster.sleep(action.rng.uniform(5, 15))  # the removed manager runs again
                flags.append("--force")
            self._cluster.copy_logs(self._recorder.path.parent, [host])  # `leave` deletes them
            if not self._retry(action, "leave", *flags, on=host).exit_code:
                self._join_as_manager(action, host)

    def _join_as_manager(self, action: Action, host: Host) -> None:
        """Try the other managers in turn, since a fault may have taken one away."""
        peers = [manager for manager in self._cluster.managers if manager is not host]
        for token in TOKEN.findall(self._retry(action, "token", "--manager").output)[:1]:
            for peer in itertools.islice(itertools.cycle(peers), ATTEMPTS_MAX):
                arguments = ("join", peer.address, "--manager", "--advertise", host.address)
                if not self._run(action, *arguments, on=host, token=token).exit_code:
                    return
                self._cluster.sleep(RETRY_INTERVAL_S)

    # --- faults ---

    def _blip(self, action: Action) -> None:
        duration_s = round(20 ** action.rng.random(), 1)  # 1 to 20 s, short ones more often
        action.fields["detail"] = f"{duration_s} s"
        with self._target(action) as host:
            host.cut()
            self._cluster.sleep(duration_s)
            host.heal()

    @contextlib.contextmanager
    def _powered_off(self, host: Host) -> Iterator[None]:
        host.power_off()
        yield
        host.boot()
        self._cluster.start_daemons(host)

    def _power_cut(self, action: Action) -> None:
        with self._target(action) as host:
            self._recorder.add(fetch_prediction(self._cluster, host.name))
            action.fields["start"] = time.time()
            with self._powered_off(host):
                self._cluster.sleep(action.rng.uniform(2, 60))

    def _damage_container(self, action: Action) -> None:
        """Let a power cut empty a file of one container's layer; remove it once dray names it."""
        with self._target(action) as host:
            ids = host.exec([*_LIST_IDS, "-f", "label=dray.project=shop"]).stdout
            container = action.rng.choice(sorted(ids.split()) or [""])
            layer = host.exec([*_INSPECT_LAYER, container], check=False).stdout.strip()
            if not layer.endswith("/diff"):  # it has just gone, or the engine has another store
                raise _NoHost
            start = action.fields["start"] = time.time()
            host.exec(["truncate", "-c", "-s", "0", f"{layer.removesuffix('diff')}lower"])
            with self._powered_off(host):
                self._cluster.sleep(action.rng.uniform(2, 20))
            self._recorder.add(Operation(Kind.POWER_CUT, start, time.time(), host.name))
            if container in host.exec([*_LIST_IDS, "-a"]).stdout.split():
                action.fields["detail"] = container
                action.fields["succeeded"] = self._await(
                    lambda: container in self._cluster.dray("status", "--verbose").stdout,
                    DAMAGE_TIMEOUT_S,
                )
                host.exec(["docker", "rm", "-f", container], check=False)

    def _hang_and_fail_over(self, action: Action) -> None:
        """Freeze the engine beside the replicated volume for longer than its `volume_loss`."""
        self._fail_over(action, hang_s=VOLUME_LOSS_S + action.rng.uniform(5, 20))
        start, host = action.fields["start"], action.fields["host"]
        self._recorder.add(Operation(Kind.FAIL_OVER, start, time.time(), host))

    def _fail_over(self, action: Action, hang_s: float = 0.0) -> None:
        """Cut the power of the replicated volume's host, once dray says that it would fail over."""
        armed = {
            volume["node"]
            for volume in list_volumes(self._cluster).values()
            if volume["replication"] and volume["replication"]["is_failover_armed"]
        }
        with self._reserve([host for host in self._cluster.hosts if host.name in armed]) as host:
            if not hang_s:
                self._recorder.add(fetch_prediction(self._cluster, host.name))
            start = action.fields["start"] = time.time()
            action.fields["host"] = host.name
            if hang_s and (engine := host.engine_pid()):
                os.kill(engine, signal.SIGSTOP)
                self._cluster.sleep(hang_s)
                self._recorder.add(Operation(Kind.HANG_ENGINE, start, time.time(), host.name))
                start = time.time()
            deadline = start + FAILOVER_TIMEOUT_S + self._cluster.failover_wait_s
            with self._powered_off(host):
                while time.time() < deadline and not any(
                    container.host != host.name
                    for container in self._observer.running_containers(REPLICATED)
                ):
                    self._cluster.sleep(1.0)
            self._recorder.add(Operation(Kind.POWER_CUT, start, time.time(), host.name))

    @contextlib.contextmanager
    def _target_writer(self, action: Action) -> Iterator[Host]:
        names = {start.host for start in self._observer.running_containers(REPLICATED)}
        with self._reserve([host for host in self._cluster.hosts if host.name in names]) as host:
            action.fields["host"] = host.name
            yield host

    def _hand_over(self, action: Action) -> None:
        """Reboot the replicated volume's host; half of the time, its power fails meanwhile."""
        with self._target_writer(action) as host:
            listed = list_volumes(self._cluster).get(VOLUMES[REPLICATED], {})
            is_armed = (listed.get("replication") or {}).get("is_failover_armed", False)
            start = action.fields["start"] = time.time()
            is_interrupted = action.rng.random() < 0.5
            self._cluster.announce_reboot(host)
            for pid in _find_processes(host, r"\0dray\.cli\0run\0"):
                os.kill(pid, signal.SIGTERM)
            timeout_s = action.rng.uniform(1, 8) if is_interrupted else SHUTDOWN_TIMEOUT_S
            self._await(lambda: not _find_daemon(host, "node"), timeout_s)
            writers = self._observer.running_containers(REPLICATED)
            has_moved = any(writer.host != host.name for writer in writers)
            outcome = f"power cut after {timeout_s:.1f} s" if is_interrupted else "not handed over"
            action.fields["detail"] = HANDED_OVER if has_moved else outcome
            action.fields["succeeded"] = has_moved or is_interrupted or not is_armed
            shutdown_s = time.time() - start
            with self._powered_off(host):
                self._cluster.sleep(action.rng.uniform(2, 45))
            self._recorder.add(
                Operation(Kind.POWER_CUT, start, time.time(), host.name, shutdown_s=shutdown_s)
            )

    def _kill_fence(self, action: Action) -> None:
        """Kill the fence beside the replicated volume's writer, which must go on."""
        with self._target_writer(action) as host:
            old = _find_processes(host, _FENCE)
            _kill(old)
            action.fields["succeeded"] = self._await(
                lambda: bool(_find_processes(host, _FENCE) - old), FENCE_TIMEOUT_S
            )

    def _kill_dray(self, action: Action) -> None:
        """Kill all of dray on the writer's host, for longer than a failover takes."""
        with self._target_writer(action) as host:
            while pids := _find_processes(host, _DRAY_PROCESS):
                _kill(pids)
                self._cluster.sleep(POLL_INTERVAL_S)
            duration_s = action.rng.uniform(25, FAILOVER_TIMEOUT_S)
            self._cluster.sleep(duration_s + self._cluster.failover_wait_s)
            self._cluster.start_daemons(host)

    def _hang_engine(self, action: Action) -> None:
        """Freeze dockerd; half of the time a replica of `web` crashes meanwhile."""
        duration_s, crashes = action.rng.uniform(10, 60), action.rng.random() < 0.5
        with self._target(action) as host:
            engine = host.engine_pid()
            assert engine is not None
            os.kill(engine, signal.SIGSTOP)
            if crashes:
                self._crash_web(action, host)
            self._cluster.sleep(duration_s)
            os.kill(engine, signal.SIGCONT)

    def _crash_web(self, action: Action, host: Host) -> None:
        """Kill a replica of `web` on a host, if it has one."""
        processes = list_processes(host)
        replicas = [start.container for start in self._observer.running_containers("web")]
        victims = [name for name in replicas if name in processes][:1]
        action.fields.update(victims=victims, detail="web crashes" if victims else "")
        for victim in victims:
            for pid in processes[victim]:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)

    def _fill_disk(self, action: Action) -> None:
        """Fill a host's disk; half of the time a replica of `web` crashes meanwhile."""
        duration_s, crashes = action.rng.uniform(20, 70), action.rng.random() < 0.5
        with self._target(action) as host, shortages.full_disk(host):
            if crashes:
                self._crash_web(action, host)
            self._cluster.sleep(duration_s)

    def _starve_cpu(self, action: Action) -> None:
        percent = action.rng.choice([2, 5, 10])
        action.fields["detail"] = f"{percent} % of a core"
        with self._target(action) as host, shortages.cpu_quota(host, percent):
            self._cluster.sleep(action.rng.uniform(15, 60))

    def _expire_login(self, action: Action) -> None:
        """Expire the login. The cluster keeps the old one until the next `dray up`."""
        with self._lock:
            self._cluster.expire_registry_login()
        self._cluster.sleep(action.rng.uniform(5, 20))
        with self._lock:
            self._cluster.log_in_to_registry()

    def _jump_clock(self, action: Action) -> None:
        offset_s = action.rng.choice(_CLOCK_JUMPS_S)
        action.fields["detail"] = f"{offset_s:+} s"
        with self._target(action) as host:
            self._cluster.shift_clock(host, offset_s)
            self._cluster.sleep(action.rng.uniform(5, 40))
            self._cluster.shift_clock(host, 0)


class _NoHost(Exception):
    """Every host that an operation could use is busy."""


def _has_volume(host: Host, volume: str) -> bool:
    path = volume if volume.startswith("/") else f"/var/lib/docker/volumes/shop_{volume}"
    return host.outside_path(path).exists()


def _choose_delay_s(action: Action, delay_s_max: float) -> float:
    """Return when to press Ctrl-C: mostly early, since an idle machine finishes sooner."""
    return 0.2 * (delay_s_max / 0.2) ** action.rng.random()


def _kill(pids: set[int]) -> None:
    """Kill processes at one instant: none of them sees another one die."""
    for number, pid in itertools.product((signal.SIGSTOP, signal.SIGKILL), pids):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def _find_daemon(host: Host, daemon: str) -> set[int]:
    """Return the process of `dray node run` or `dray scheduler run` on a host, if it runs."""
    return _find_processes(host, f"\0{daemon}\0run\0")


def _find_processes(host: Host, pattern: str) -> set[int]:
    """Return a host's processes outside of its engine whose command line matches."""
    pids = set()
    for pid in host.lab.cgroups.processes(host.name, "user"):
        with contextlib.suppress(OSError):
            if re.search(pattern, Path(f"/proc/{pid}/cmdline").read_text()):
                pids.add(pid)
    return pids


def _await_daemons(cluster: Cluster, host: Host, daemons: Sequence[str], old: set[int]) -> None:
    """Wait until new daemons listen. If they never do, the checker sees the effects."""
    deadline = time.monotonic() + RESTART_TIMEOUT_S
    while time.monotonic() < deadline:
        cluster.sleep(0.3)
        sockets = Path(f"/proc/{host.init_pid}/net/tcp").read_text()
        if all(
            _find_daemon(host, daemon) - old
            and f":{_METRICS_PORTS[daemon]:04X} 00000000:0000 0A" in sockets
            for daemon in daemons
        ):
            return
