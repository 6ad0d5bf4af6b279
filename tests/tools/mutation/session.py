"""Runs mutants inside a pytest session, and keeps the results between runs."""

from __future__ import annotations

import gc
import itertools
import json
import sys
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import pytest

from tests.tools.mutation import conditions
from tests.tools.mutation.conditions import Mutant
from tests.tools.mutation.forks import Outcome, run_tests
from tests.tools.mutation.probe import Probe
from tests.tools.mutation.traces import (
    Trace,
    build_trace,
    hash_file,
    read_trace,
    save_json,
    save_trace,
)

LAYERS: Final = ("tests/unit", "tests/property", "tests/simulation", "tests/contract")
NEEDS_ROOT: Final = "tests/contract/runtime"
MUTANT_BUDGET_S: Final = 10.0  # a mutant gets the fastest tests that together take this long
TRACE_TIMEOUT_S: Final = 60.0
HANG_MIN_S: Final = 5.0
HANG_FACTOR: Final = 4  # times the duration without a mutant
SAVE_INTERVAL: Final = 20  # mutants; an interrupted run continues from there
SEEDS_MAX: Final = 3  # of a simulation


class Run:
    """A pytest plugin that replaces the loop over the collected tests.

    `verdicts.json` has, for each mutant, the test that has caught it or the tests that have passed.
    """

    def __init__(self, mutants: list[Mutant], probe: Probe, results: Path) -> None:
        self._mutants = mutants
        self._probe = probe
        self._traces_path = results / "traces"
        self._verdicts_path = path = results / "verdicts.json"
        self._verdicts = json.loads(path.read_text()) if path.exists() else {}
        self._items: dict[str, pytest.Item] = {}
        self._traces: dict[str, Trace] = {}
        self._untraced_files: list[str] = []
        modules = {mutant.path for mutant in mutants}
        for file in _list_test_files():
            trace = read_trace(self._traces_path, file)
            if trace is not None and trace.is_current(file, modules):
                self._traces[file] = trace
            else:
                self._untraced_files.append(file)

    def list_needed_files(self) -> list[str]:
        """Return the test files to collect; collecting all would take most of a short run."""
        chosen = {_get_file(test) for mutant in self._mutants for test in self._choose(mutant)}
        return [*self._untraced_files, *sorted(chosen)]

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        """Trace the test files without a current trace, then judge each mutant."""
        if session.testsfailed:
            raise session.Interrupted("some tests cannot be collected")
        self._items = {item.nodeid: item for item in session.items if _is_quick(item)}
        gc.freeze()  # or each fork would copy the heap in its first collection
        items_by_file = defaultdict(list)
        for test, item in self._items.items():
            items_by_file[_get_file(test)].append(item)
        print(f"tracing {len(self._untraced_files)} test files", flush=True)
        for file in self._untraced_files:
            self._traces[file] = build_trace(file, self._run_all(items_by_file[file]))
            save_trace(self._traces_path, file, self._traces[file])
        self.judge_all()
        return True

    def judge_all(self) -> None:
        """Bring the verdict of each mutant up to date."""
        for batch in itertools.batched(self._mutants, SAVE_INTERVAL, strict=False):
            for mutant in batch:
                self._judge(mutant)
            save_json(self._verdicts_path, self._verdicts)

    def _run_all(self, items: list[pytest.Item]) -> list[Outcome]:
        outcomes: list[Outcome] = []
        while remaining := items[len(outcomes) :]:
            outcomes += run_tests(dict.fromkeys(remaining, TRACE_TIMEOUT_S), self._probe, None)
            if not outcomes[-1].has_passed:
                print(f"left out, since it fails without a mutant: {outcomes[-1].test}", flush=True)
        return outcomes

    def _choose(self, mutant: Mutant) -> dict[str, float]:
        """Return the tests that a mutant has yet to pass, fastest first, with their durations.

        It has none if the test that has caught it still reaches it.
        """
        verdict = self._get_verdict(mutant)
        tests = dict(test for trace in self._traces.values() for test in trace.list_tests(mutant))
        if verdict["caught_by"] in tests:
            return {}
        verdict["caught_by"] = None
        chosen, spent_s = {}, 0.0
        for test in sorted(tests, key=tests.get):
            if spent_s < MUTANT_BUDGET_S and verdict["passed"].get(test) != _get_version(test):
                chosen[test] = tests[test]
            spent_s += tests[test]
        return chosen

    def _get_verdict(self, mutant: Mutant) -> dict:
        digest = mutant.function_digest
        if self._verdicts.get(mutant.name, {}).get("digest") != digest:
            self._verdicts[mutant.name] = {"digest": digest, "caught_by": None, "passed": {}}
        return self._verdicts[mutant.name]

    def _judge(self, mutant: Mutant) -> None:
        verdict = self._get_verdict(mutant)
        timeouts_s = {
            self._items[test]: HANG_MIN_S + HANG_FACTOR * duration_s
            for test, duration_s in self._choose(mutant).items()
            if test in self._items
        }
        while timeouts_s:
            for outcome in run_tests(timeouts_s, self._probe, mutant):
                item = self._items[outcome.test]
                alone = {item: timeouts_s.pop(item)}
                if not outcome.has_passed and self._confirm(alone, mutant):
                    verdict.update(caught_by=outcome.test, passed={})
                    return
                verdict["passed"][outcome.test] = _get_version(outcome.test)

    def _confirm(self, alone: dict[pytest.Item, float], mutant: Mutant) -> bool:
        """Return whether a test fails because of the mutant, and is neither broken nor flaky."""
        passes = run_tests(alone, self._probe, None)[0].has_passed
        return passes and not run_tests(alone, self._probe, mutant)[0].has_passed


def _list_test_files() -> Iterable[str]:
    paths = (path for layer in LAYERS for path in sorted(Path(layer).rglob("test_*.py")))
    return (str(path) for path in paths if not path.is_relative_to(NEEDS_ROOT))


def _is_quick(item: pytest.Item) -> bool:
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    is_marked = item.get_closest_marker("slow") or item.get_closest_marker("unmeasured")
    needs_etcd = any(parameters.get(fixture) == "etcd" for fixture in ("_etcd", "real_etcd"))
    return not is_marked and not needs_etcd and parameters.get("seed", 0) < SEEDS_MAX


def _get_file(test: str) -> str:
    return test.partition("::")[0]


def _get_version(test: str) -> str:
    return hash_file(_get_file(test))


def main(results: Path) -> int:
    """Judge the mutants of `mutants.json`. The current directory is the copy of the repository."""
    mutants = [Mutant(**fields) for fields in json.loads((results / "mutants.json").read_text())]
    probe = Probe()
    probe.install(results.parent / "bytecode" / hash_file(conditions.__file__))
    run = Run(mutants, probe, results)
    if not (files := run.list_needed_files()):
        run.judge_all()
        return 0
    options = ["-qq", "--assert=plain", "--hypothesis-profile=fast", "--hypothesis-seed=0"]
    options.append("--timeout=0")  # it would count the time in which a test waits for a CPU
    return pytest.main([*options, *files], plugins=[run])


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
