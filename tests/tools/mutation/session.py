"""Runs the mutants of one area inside a pytest session, and keeps the results between runs."""

from __future__ import annotations

import gc
import hashlib
import itertools
import json
import sys
from collections import defaultdict
from pathlib import Path
from typing import Final

import pytest

from tests.tools.mutation.areas import AREAS
from tests.tools.mutation.conditions import Mutant, instrument
from tests.tools.mutation.forks import Outcome, run_tests
from tests.tools.mutation.probe import Probe

MUTANT_BUDGET_S: Final = 2.0  # a mutant gets the fastest tests that together take this long
TRACE_TIMEOUT_S: Final = 60.0
HANG_MIN_S: Final = 3.0
HANG_FACTOR: Final = 4  # times the duration without a mutant
SAVE_INTERVAL: Final = 20  # mutants; an interrupted run continues from there
SEEDS_MAX: Final = 3  # of a simulation


class Run:
    """A pytest plugin that replaces the loop over the collected tests.

    Its state is a JSON file with these entries:

    - `scope`: the functions that had probes.
    - `traces`, by test file: the duration of each test, and the values that it gave each condition.
    - `verdicts`, by mutant: the test that has caught it, or the tests that have passed.
    - `mutants`: the line of each mutant of the last run.
    """

    def __init__(self, mutants: list[Mutant], probe: Probe, state_path: Path) -> None:
        self._mutants = mutants
        self._digests = {mutant.condition: mutant.function_digest for mutant in mutants}
        self._probe = probe
        self._state_path = state_path
        state = json.loads(state_path.read_text()) if state_path.exists() else {}
        # An earlier trace knows nothing about a function that has been added to the area since.
        self._scope = sorted({mutant.condition.partition(":")[0] for mutant in mutants})
        self._traces = state["traces"] if set(self._scope) <= set(state.get("scope", ())) else {}
        self._verdicts = state.get("verdicts", {})
        self._items: dict[str, pytest.Item] = {}

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        """Trace the test files that have changed, then judge each mutant."""
        if session.testsfailed:
            raise session.Interrupted("some tests cannot be collected")
        self._items = {item.nodeid: item for item in session.items if _is_quick(item)}
        gc.freeze()  # or each fork would copy the heap in its first collection
        files = defaultdict(list)
        for test, item in self._items.items():
            files[test.partition("::")[0]].append(item)
        self._traces = {file: trace for file, trace in self._traces.items() if file in files}
        for file, items in files.items():
            if not self._is_trace_current(file):
                self._traces[file] = self._trace(file, items)
                self._save()
        tests_by_value = self._index_tests()
        for number, mutant in enumerate(self._mutants, 1):
            # A test in which the condition always has the forced value cannot notice the mutant.
            self._judge(mutant, tests_by_value[mutant.condition, not mutant.value])
            if number % SAVE_INTERVAL == 0:
                self._save()
        self._save()
        return True

    def _is_trace_current(self, file: str) -> bool:
        trace = self._traces.get(file)
        if trace is None or trace["digest"] != _hash_file(file):
            return False
        return trace["functions"].items() <= self._digests.items()

    def _trace(self, file: str, items: list[pytest.Item]) -> dict:
        """Run a file's tests without a mutant. One that fails can catch nothing."""
        outcomes: list[Outcome] = []
        while remaining := items[len(outcomes) :]:
            outcomes += run_tests(dict.fromkeys(remaining, TRACE_TIMEOUT_S), self._probe, None)
            if not outcomes[-1].has_passed:
                print(f"left out, since it fails without a mutant: {outcomes[-1].test}", flush=True)
        useful = [outcome for outcome in outcomes if outcome.has_passed and outcome.seen]
        reached = {condition for outcome in useful for condition, _ in outcome.seen}
        return {
            "digest": _hash_file(file),
            "functions": {condition: self._digests[condition] for condition in reached},
            "tests": {outcome.test: [outcome.duration_s, outcome.seen] for outcome in useful},
        }

    def _index_tests(self) -> dict[tuple[str, bool], dict[str, float]]:
        """Return the durations of the tests in which a condition has a value, fastest first."""
        tests = [entry for trace in self._traces.values() for entry in trace["tests"].items()]
        index: dict[tuple[str, bool], dict[str, float]] = defaultdict(dict)
        for test, (duration_s, seen) in sorted(tests, key=lambda entry: entry[1][0]):
            for condition, value in seen if test in self._items else ():
                index[condition, value][test] = duration_s
        return index

    def _judge(self, mutant: Mutant, durations_s: dict[str, float]) -> None:
        verdict = self._verdicts.get(mutant.name)
        if verdict is None or verdict["digest"] != mutant.function_digest:
            verdict = {"digest": mutant.function_digest, "caught_by": None, "passed": {}}
        self._verdicts[mutant.name] = verdict
        if verdict["caught_by"] in durations_s:
            return
        verdict["caught_by"] = None
        spent_s = itertools.accumulate(durations_s.values(), initial=0.0)
        timeouts_s = {
            self._items[test]: HANG_MIN_S + HANG_FACTOR * duration_s
            for (test, duration_s), before_s in zip(durations_s.items(), spent_s, strict=False)
            if before_s < MUTANT_BUDGET_S and verdict["passed"].get(test) != self._version(test)
        }
        for outcome in run_tests(timeouts_s, self._probe, mutant) if timeouts_s else ():
            if outcome.has_passed:
                verdict["passed"][outcome.test] = self._version(outcome.test)
            else:
                verdict.update(caught_by=outcome.test, passed={})

    def _version(self, test: str) -> str:
        return self._traces[test.partition("::")[0]]["digest"]

    def _save(self) -> None:
        lines = {mutant.name: mutant.line for mutant in self._mutants}
        state = {
            "scope": self._scope,
            "traces": self._traces,
            "verdicts": self._verdicts,
            "mutants": lines,
        }
        temporary = self._state_path.with_suffix(".new")
        temporary.write_text(json.dumps(state))
        temporary.replace(self._state_path)


def _is_quick(item: pytest.Item) -> bool:
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    is_marked = item.get_closest_marker("slow") or item.get_closest_marker("unmeasured")
    return not is_marked and parameters.get("seed", 0) < SEEDS_MAX


def _hash_file(path: str) -> str:
    return hashlib.sha256(Path(path).read_bytes()).hexdigest()[:16]


def main(area_name: str, state_path: str) -> int:
    """Run one area in the current directory, which is the copy of the repository."""
    area = AREAS[area_name]
    modules, mutants = {}, []
    for path, functions in area.functions.items():
        tree, found = instrument(path, Path(path).read_text(), functions.split())
        modules[Path(path).resolve()] = tree
        mutants += found
    probe = Probe(modules)
    probe.install()
    paths = [str(path) for pattern in area.tests for path in sorted(Path("tests").glob(pattern))]
    options = ["-qq", "--assert=plain", "--hypothesis-profile=fast", "--hypothesis-seed=0"]
    return pytest.main([*options, *paths], plugins=[Run(mutants, probe, Path(state_path))])


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
