"""Runs the layers of tests, prints a line for each and a final count.

`python -m tests.tools.runner [--all | --suite NAME | --fast] [--layer NAME] [-- PYTEST ARGUMENTS]`

Parts that need no root have a lower priority beside labs. What a layer starts and does not end is
ended here and fails the run. A layer that runs no test fails, and so does a skipped test that
`[tool.dray.skips]` of pyproject.toml does not list.
"""

from __future__ import annotations

import argparse
import contextlib
import fcntl
import itertools
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Final

import psutil

from tests.lab import Lab, LabError, bundle
from tests.lab.state import DEFAULT_STATE_DIRECTORY, state_directory
from tests.support.plugins.suites import Suite
from tests.tools import process_cleanup, schedule
from tests.tools.layers import COVERAGE, LAYERS, Layer

BACKGROUND_NICENESS: Final = 7  # a fifth of the usual share of a busy CPU
# Linux shares the CPU between sessions first (autogroups), and each layer has its own session.
LOWER_PRIORITY: Final = (
    *("nice", "-n", str(BACKGROUND_NICENESS), "sh", "-c"),
    *(f'(echo {BACKGROUND_NICENESS} >/proc/self/autogroup) 2>/dev/null; exec "$@"', "sh"),
)
NOTE: Final = "note: "  # how a line begins that is shown although all is well
FAST_ARGUMENTS: Final = ("-m", "not slow and not unmeasured", "--hypothesis-profile=fast")
BYTECODE_CACHE: Final = Path(".dev/bytecode")
LAYER_ALIASES: Final = {"house": "conventions"}
LAB_VARIABLES: Final = "DRAY_LAB_BUNDLE,DRAY_LAB_CACHE,DRAY_LAB_ENGINE,DRAY_LAB_RELEASE"
PYTHON_VARIABLES: Final = ("PYTHONPYCACHEPREFIX", "PYTHONPATH")
LAB_MEMORY_BYTES: Final = 8 * 1024**3  # an upper limit; hosts report it as the size of their disk
ENDING_GRACE_S: Final = 3.0
PROGRESS_INTERVAL_S: Final = 60.0
# Locked itself: every user may, no file is left over, and systems in chroots share it with us.
MACHINE_LOCK: Final = Path("/sys/fs/cgroup")
MACHINE_LOCK_WAIT_S: Final = 3600.0


@dataclass(slots=True)
class Outcome:
    """What one layer did: counts, lines to show under its summary, and its output if it failed."""

    layer: Layer
    passed: int = 0
    failed: int = 0
    skipped: int = 0
    seconds: float = 0.0
    notes: list[str] = field(default_factory=list)
    output: str = ""

    def fail(self, note: str) -> None:
        """Count one failure more and say why."""
        self.failed += 1
        self.notes.append(note)

    def line(self) -> str:
        """Return the summary line."""
        return (
            f"{self.layer.name:<15} {self.passed:>5} passed {self.failed:>4} failed "
            f"{self.skipped:>4} skipped {self.seconds:>8.1f} s"
        )


class Run:
    """One run of some layers, with everything it starts marked, and ended.

    Attributes:
        extra: Arguments passed on to pytest.
        has_coverage: Whether the coverage layer is among those that run.
        mark: Tells this run's processes from any other's.
        folder: Temporary files of everything that runs; removed at the end.
    """

    def __init__(self, extra: list[str], *, has_coverage: bool, is_fast: bool) -> None:
        self.extra = [*FAST_ARGUMENTS, *extra] if is_fast else extra
        self.has_coverage = has_coverage
        self.mark = process_cleanup.new_mark()
        self.folder = process_cleanup.make_folder(self.mark)
        self.is_stopped = False
        self.reaper = process_cleanup.Reaper()
        self.environment = {
            **os.environ,
            process_cleanup.RUN_VARIABLE: self.mark,
            "TMPDIR": str(self.folder),
            "PYTHONUNBUFFERED": "1",
            # The engine starts copies of itself for each container; they mostly collect garbage.
            "GOGC": "400",
            "COVERAGE_FILE": str(self.folder / "lines-run"),
            # Compiled modules: once a run, for the hundreds of processes that tests start, and not
            # in the tree, where its owner could not replace what root has written.
            "PYTHONPYCACHEPREFIX": str(self.folder / "compiled"),
            "PYTHONPATH": str(Path(__file__).with_name("startup")),
        }
        if (
            process_cleanup.RUN_VARIABLE in os.environ and sys.pycache_prefix
        ):  # a test of this runner
            self.environment["PYTHONPYCACHEPREFIX"] = sys.pycache_prefix
        elif is_fast or os.geteuid() == Path.cwd().stat().st_uid == 0:
            # Only the tree's owner writes, so the next run can use it too.
            self.environment["PYTHONPYCACHEPREFIX"] = str(BYTECODE_CACHE.resolve())
        self.environment.pop("PYTHONDONTWRITEBYTECODE", None)
        self.running: set[subprocess.Popen[bytes]] = set()
        self.durations_s: dict[str, float] = {}  # of the parts that have ended
        self._numbers = itertools.count()
        self._logs_by_part: dict[str, Path] = {}  # of the parts that are running

    def describe_progress(self) -> str:
        """Return the running parts, each with the share of its tests that pytest has printed."""
        parts = []
        for name, log in sorted(self._logs_by_part.copy().items()):
            shares = re.findall(rb"\[ *(\d+)%\]", log.read_bytes()) if log.exists() else []
            parts.append(f"{name} {int(shares[-1])} %" if shares else name)
        return ", ".join(parts)

    def layer(self, layer: Layer, *, in_background: bool = False) -> Outcome:
        """Run one layer to its end; in the background it has a lower CPU priority."""
        outcome = Outcome(layer)
        base = self.folder / f"{layer.name}{next(self._numbers)}"  # short, for socket paths
        report, log = base.with_suffix(".json"), base.with_suffix(".log")
        command = self._command(layer, report, in_background)
        start_s = time.monotonic()
        name = layer.full_name
        self._logs_by_part[name] = log
        status = self._wait(layer, command, log, outcome)
        del self._logs_by_part[name]
        outcome.seconds = self.durations_s[name] = time.monotonic() - start_s
        outcome.output = log.read_text(errors="replace") if log.exists() else ""
        if layer.is_pytest:
            _count(outcome, report, status)
        elif status == 0:
            outcome.passed = 1
            lines = outcome.output.splitlines()
            outcome.notes += [line for line in lines if line.startswith(NOTE)]
        elif not outcome.failed:
            outcome.failed = 1
        return outcome

    def _command(self, layer: Layer, report: Path, in_background: bool) -> list[str]:
        command = layer.command()
        if self.has_coverage and layer.name in COVERAGE.after:
            command[1:1] = ["-m", "coverage", "run"]
        if layer.is_pytest:
            command += ["--report-file", str(report), "--basetemp", str(report.with_suffix(""))]
            command += self.extra
        if in_background:
            command = [*LOWER_PRIORITY, *command]
        if layer.needs_root and os.geteuid() != 0:
            kept = ",".join(
                (process_cleanup.RUN_VARIABLE, "TMPDIR", "CI", "PATH", *PYTHON_VARIABLES)
            )
            command = ["sudo", "-n", f"--preserve-env={kept},{LAB_VARIABLES}", *command]
        return command

    def _wait(self, layer: Layer, command: list[str], log: Path, outcome: Outcome) -> int:
        """Return the exit status; note a program that is missing or too slow as a failure."""
        if self.is_stopped:
            outcome.fail("not started: the run was stopped")
            return 1
        with log.open("wb") as output:
            try:
                child = self._start(command, output)
            except FileNotFoundError:
                outcome.fail(f"{command[0]} is not installed")
                return 127
        try:
            return child.wait(timeout=layer.limit_s)
        except subprocess.TimeoutExpired:
            outcome.fail(f"ended after its limit of {layer.limit_s:g} s")
            process_cleanup.end_politely(child)
            return child.wait()
        except KeyboardInterrupt:
            process_cleanup.end_politely(child)
            raise
        finally:
            self.running.discard(child)
            self.reaper.own.discard(child.pid)

    def _start(self, command: list[str], output: IO[bytes]) -> subprocess.Popen[bytes]:
        with self.reaper.lock:
            child = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                env=self.environment,
                start_new_session=True,
            )
            self.reaper.own.add(child.pid)
            self.running.add(child)
        return child

    def stop(self) -> None:
        """End everything, and start nothing more."""
        self.is_stopped = True
        for child in list(self.running):
            process_cleanup.end_politely(child)
        process_cleanup.end_all(self.mark, keep=set())

    def end_left_over(self) -> list[str]:
        """End what still runs although its layer has ended; return a line for each."""
        wanted = {child.pid for child in list(self.running)}
        return process_cleanup.end_all(self.mark, keep=wanted, grace_s=ENDING_GRACE_S)


def _count(outcome: Outcome, report: Path, status: int) -> None:
    """Take the counts that tests/support/plugins/report.py wrote."""
    if not report.exists():
        if not outcome.failed:
            outcome.fail(f"pytest ended with status {status} before it could count")
        return
    counts = json.loads(report.read_text())
    outcome.passed += counts["passed"]
    outcome.failed += len(counts["failed"])
    outcome.skipped += len(counts["skipped"])
    outcome.notes += sorted(counts["skipped"].values())
    if status not in (0, _NO_TESTS) and not outcome.failed:
        cause = "" if outcome.passed else "it ran no test: "
        outcome.fail(f"{cause}pytest ended with status {status}")


_NO_TESTS: Final = 5


def _merge(parts: list[Outcome]) -> Outcome:
    """Return the outcome of a whole layer; its time is the sum of its parts' times."""
    whole = Outcome(
        parts[0].layer,
        passed=sum(part.passed for part in parts),
        failed=sum(part.failed for part in parts),
        skipped=sum(part.skipped for part in parts),
        seconds=sum(part.seconds for part in parts),
        notes=[note for part in parts for note in part.notes],
        output="".join(part.output for part in parts if part.failed),
    )
    if whole.passed + whole.failed == 0:
        whole.fail("it ran no test")
    return whole


def _show(outcome: Outcome) -> None:
    print(outcome.line(), flush=True)
    for note in outcome.notes:
        print(f"  {note}", flush=True)
    if outcome.failed:
        print(_framed(outcome), flush=True)


def _framed(outcome: Outcome) -> str:
    name = outcome.layer.name
    return f"--- {name}: output\n{outcome.output.rstrip()}\n--- {name}: end of output"


def _run_parts(run: Run, parts: list[Layer]) -> Iterator[Outcome]:
    """Start the parts in this order as cores become free, and yield each one's outcome."""
    has_labs = any(part.has_labs for part in parts)
    cores = len(os.sched_getaffinity(0))
    waiting = list(parts)
    running: dict[Future[Outcome], Layer] = {}
    start_s = reported_s = time.monotonic()
    with ThreadPoolExecutor(cores + schedule.DAEMON_PARTS_MAX) as pool:
        try:
            while waiting or running:
                while part := schedule.choose_next(waiting, running.values(), cores):
                    waiting.remove(part)
                    in_background = has_labs and not part.needs_root
                    running[pool.submit(run.layer, part, in_background=in_background)] = part
                now_s = time.monotonic()
                if now_s >= reported_s + PROGRESS_INTERVAL_S:
                    reported_s = now_s
                    state = f"{(now_s - start_s) / 60:.0f} min, {len(waiting)} parts waiting"
                    print(f"({state}; running: {run.describe_progress()})", flush=True)
                timeout_s = reported_s + PROGRESS_INTERVAL_S - now_s
                for future in wait(running, timeout_s, FIRST_COMPLETED).done:
                    del running[future]
                    yield future.result()
        except BaseException:
            run.stop()  # or the pool would wait for what still runs
            raise


def run_layers(run: Run, parts: list[Layer]) -> Iterator[Outcome]:
    """Yield the outcome of every layer as soon as its last part has ended."""
    ended: dict[str, list[Outcome]] = {part.name: [] for part in parts}
    for outcome in _run_parts(run, parts):
        name = outcome.layer.name
        ended[name].append(outcome)
        if len(ended[name]) == sum(part.name == name for part in parts):
            yield _merge(ended[name])
    if left := run.end_left_over():  # one of them did, and nobody knows which
        outcome = Outcome(Layer("left running", list))
        for text in left:
            outcome.fail(f"left running, now ended: {text}")
        yield outcome


@contextlib.contextmanager
def machine_lock(layers: list[Layer]) -> Iterator[None]:
    """Let only one run at a time make namespaces, engines and control groups on this machine."""
    is_inside_a_run = process_cleanup.RUN_VARIABLE in os.environ  # whose runner holds the lock
    if is_inside_a_run or not any(layer.needs_root for layer in layers):
        yield
        return
    lock = os.open(MACHINE_LOCK, os.O_RDONLY | os.O_DIRECTORY)
    try:
        deadline_s = time.monotonic() + MACHINE_LOCK_WAIT_S
        is_told = False
        while not _locked(lock):
            if not is_told:
                print(f"waiting for another run of the tests ({MACHINE_LOCK})", flush=True)
                is_told = True
            if time.monotonic() > deadline_s:
                raise SystemExit(f"{MACHINE_LOCK} is still held after {MACHINE_LOCK_WAIT_S:g} s")
            time.sleep(0.5)
        yield
    finally:
        os.close(lock)


def sweep_labs(layers: list[Layer]) -> list[str]:
    """Take down labs whose owner was killed; return a text for each."""
    if os.geteuid() != 0 or not any(layer.needs_root for layer in layers):
        return []
    return [f"lab {lab_id}" for lab_id in Lab.sweep()]


@contextlib.contextmanager
def labs_in_memory(layers: list[Layer]) -> Iterator[None]:
    """Keep the hosts' disks on a tmpfs, if there is memory for it and no lab is on the disk.

    An engine flushes the whole file system whenever it unmounts a container. The lab's power cuts
    lose no cached writes on either file system. Volumes are then on a tmpfs too; with
    DRAY_LAB_DIR set, the labs stay in that directory.
    """
    directory = DEFAULT_STATE_DIRECTORY
    if not (
        os.geteuid() == 0
        and any(layer.has_labs for layer in layers)
        and state_directory() == directory
        and psutil.virtual_memory().available >= 2 * LAB_MEMORY_BYTES
    ):
        yield
        return
    directory.mkdir(mode=0o700, exist_ok=True)
    if not directory.is_mount() and not any(directory.iterdir()):
        options = f"size={LAB_MEMORY_BYTES},mode=700"
        subprocess.run(["mount", "-t", "tmpfs", "-o", options, "labs", directory], check=False)
    try:
        yield
    finally:
        if directory.is_mount() and not any(directory.iterdir()):
            subprocess.run(["umount", "--lazy", directory], check=False)


def _locked(number: int) -> bool:
    try:
        fcntl.flock(number, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _options(arguments: list[str]) -> tuple[list[Layer], list[str], argparse.Namespace]:
    """Return the chosen parts in their start order, the arguments for pytest, and the options."""
    own, _, extra = _split(arguments)
    parser = argparse.ArgumentParser(prog="./dev.sh test", description="Run the layers.")
    names = list(dict.fromkeys(layer.name for layer in LAYERS))
    parser.add_argument(
        "--layer",
        action="append",
        type=lambda name: LAYER_ALIASES.get(name, name),
        choices=names,
        help="only this; repeatable",
    )
    scope = parser.add_mutually_exclusive_group()
    scope.add_argument("--all", action="store_true", help="every suite")
    scope.add_argument(
        "--suite", action="append", type=Suite, choices=list(Suite), help="only this; repeatable"
    )
    parser.add_argument("--record", action="store_true", help="update the parts' durations")
    scope.add_argument("--fast", action="store_true", help="quick checks that need only Python")
    parser.add_argument("--coverage", action="store_true", help="add the unit tests' coverage")
    parser.add_argument("--static", action="store_true", help="static layers only")
    parser.add_argument(
        "--bundle", nargs="?", const="", metavar="FILE", help="run e2e from it (default: build one)"
    )
    options = parser.parse_args(own)
    is_selection = options.layer or options.fast or options.static
    options.suites = options.suite or (list(Suite) if options.all or is_selection else [Suite.MAIN])
    if set(options.suites) != set(Suite):
        extra = [*(f"--suite={suite}" for suite in options.suites), *extra]
    if options.record and (len(options.suites) > 1 or is_selection):
        parser.error("--record needs one whole suite: give it alone, or with one --suite")
    if options.bundle is not None:
        if options.layer != ["e2e"]:
            parser.error("--bundle needs --layer e2e, and no other layer")
        _choose_bundle(options.bundle)
    named = set(options.layer or (layer.name for layer in LAYERS if not layer.is_optional))
    if options.coverage or COVERAGE.name in named:
        if options.fast or options.static or options.suite:
            parser.error("coverage needs all unit tests: leave out --fast, --static and --suite")
        named |= {COVERAGE.name, *COVERAGE.after}
    if "upstream" in named:
        named.add("builds")  # a first build would exceed a test's timeout
    chosen = [
        layer
        for layer in LAYERS
        if layer.name in named
        and (not options.fast or layer.is_fast)
        and (not options.static or layer.is_static)
        and not layer.suites.isdisjoint(options.suites)
    ]
    return schedule.sort_parts(chosen, schedule.read_durations(options.suites)), extra, options


def _choose_bundle(name: str) -> None:
    """Make the labs of this run use a bundle; a new one if `name` is empty."""
    try:
        path = Path(name).resolve(strict=True) if name else bundle.build_bundle()
    except (LabError, OSError) as error:
        raise SystemExit(f"--bundle: {error}") from error
    os.environ[bundle.VARIABLE] = str(path)
    print(f"dray, etcd and restic are those of {path.name}", flush=True)


def _split(arguments: list[str]) -> tuple[list[str], str, list[str]]:
    if "--" not in arguments:
        return arguments, "", []
    at = arguments.index("--")
    return arguments[:at], "--", arguments[at + 1 :]


def _interrupted(number: int, _frame: object) -> None:
    raise KeyboardInterrupt(signal.Signals(number).name)


def main(arguments: list[str]) -> int:
    """Run what the arguments choose; return the exit status."""
    layers, extra, options = _options(arguments)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, _interrupted)
    process_cleanup.adopt_orphans()
    for text in (
        process_cleanup.end_stale() + process_cleanup.remove_stale_folders() + sweep_labs(layers)
    ):
        print(f"left by an earlier run, now ended: {text}", flush=True)
    run = Run(extra, has_coverage=COVERAGE in layers, is_fast=options.fast)
    outcomes: list[Outcome] = []
    status = 130
    try:
        with machine_lock(layers), labs_in_memory(layers), run.reaper:
            for outcome in run_layers(run, layers):
                outcomes.append(outcome)
                _show(outcome)
        status = int(any(outcome.failed for outcome in outcomes) or not outcomes)
        if options.record:
            schedule.record_durations(options.suites[0], run.durations_s)
    except KeyboardInterrupt:
        print("interrupted", flush=True)
    finally:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, signal.SIG_IGN)  # once is enough: let it end what it started
        run.stop()
        sweep_labs(layers)
        for text in process_cleanup.remove_folder(run.folder):
            print(f"unmounted {text}", flush=True)
    passed, failed = sum(o.passed for o in outcomes), sum(o.failed for o in outcomes)
    skipped = sum(o.skipped for o in outcomes)
    print(f"{passed} passed, {failed} failed" + (f", {skipped} skipped" if skipped else ""))
    return status


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
