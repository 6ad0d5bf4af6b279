"""A pytest plugin that collects the tests once, and forks for each mutant."""

from __future__ import annotations

import ast
import contextlib
import gc
import importlib
import inspect
import itertools
import json
import os
import resource
import signal
import sys
import time
import traceback
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from typing import Any, Final, NoReturn

import pytest

from benchmarks.development.mutations.mutants import CACHE, Mutant, Source

_KILLERS: Final = CACHE / "killers.json"
_GUARD_FIXTURES: Final = ("nothing_left_over", "nothing_blocks_the_loop")  # slower than most tests
_MEMORY_BYTES_MAX: Final = 4 << 30
_TRACING_SLOWDOWN: Final = 2


def _find_plain_arguments(item: pytest.Function) -> dict[str, Any] | None:
    """Return the parameters with which a test can simply be called; None: it needs pytest."""
    if inspect.iscoroutinefunction(item.obj) or hasattr(item.obj, "hypothesis"):
        return None
    marks = list(item.iter_markers())
    if any(mark.name != "parametrize" or mark.kwargs.get("indirect") for mark in marks):
        return None
    if not set(item.fixturenames) <= set(inspect.signature(item.obj).parameters):
        return None
    arguments = item.callspec.params if marks else {}
    return arguments if set(item.fixturenames) == set(arguments) else None


class Runner:
    """Runs the mutants of some sources in place of pytest's loop.

    Attributes:
        counts: The killed mutants and all mutants, by path.
    """

    def __init__(self, paths: Sequence[str], budget_s: float, *, only_survivors: bool) -> None:
        """Give each mutant the fastest tests that cover it, up to `budget_s` of CPU time."""
        self.counts: dict[str, tuple[int, int]] = {}
        self._paths, self._budget_s, self._only_survivors = paths, budget_s, only_survivors
        self._killers = json.loads(_KILLERS.read_text()) if _KILLERS.exists() else {}
        self._items: dict[str, pytest.Item] = {}
        self._plain_arguments: dict[str, dict[str, Any] | None] = {}
        self._cpu_s: dict[str, float] = {}
        self._lines: defaultdict[str, dict[str, set[int]]] = defaultdict(dict)  # by file and test
        self._on_failure: Callable[[str], None] = print
        self._pipe = -1

    def pytest_sessionstart(self) -> None:
        """Make property tests repeatable, and stop them at the first failing example."""
        from hypothesis import Phase, settings  # pytest must import it first

        phases = (Phase.explicit, Phase.generate)
        settings.register_profile("mutations", settings.get_profile("ci"), phases=phases)
        settings.load_profile("mutations")

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_makereport(self, item: pytest.Item, call: pytest.CallInfo) -> None:
        """Note a failure before pytest spends time on its traceback."""
        if call.excinfo is not None:
            self._on_failure(item.nodeid)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        """Measure the tests, then try every mutant."""
        if session.testsfailed:
            raise session.Interrupted("some tests could not be collected")
        for item in session.items:
            item.fixturenames[:] = [n for n in item.fixturenames if n not in _GUARD_FIXTURES]
            self._items[item.nodeid] = item
            self._plain_arguments[item.nodeid] = _find_plain_arguments(item)
        self._measure_tests({Source(path).module.__file__ for path in self._paths})
        sources = [Source(path) for path in self._paths]  # again, with all of their importers
        gc.freeze()  # a collection in a child would copy every page
        for source in sources:
            self._try_source(source)
            _KILLERS.write_text(json.dumps(self._killers))
        return True

    def _fork(self, function: Callable[[], Any]) -> Any:
        """Return the result of a function in a child process; None: a signal ended it."""
        reader, self._pipe = os.pipe()
        if (pid := os.fork()) == 0:
            try:
                os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # pytest's progress
                resource.setrlimit(resource.RLIMIT_DATA, (_MEMORY_BYTES_MAX, _MEMORY_BYTES_MAX))
                self._exit_with(function())
            finally:
                traceback.print_exc()
                os._exit(1)
        os.close(self._pipe)
        with open(reader, "rb") as pipe:
            output = pipe.read()
        status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        assert status in (0, -signal.SIGPROF), f"a child process failed with status {status}"
        return json.loads(output) if status == 0 else None

    def _exit_with(self, result: Any) -> NoReturn:
        with open(self._pipe, "w") as pipe:
            json.dump(result, pipe)
        os._exit(0)

    def _run_test(self, item: pytest.Function) -> None:
        """Run a test; one without fixtures directly, as pytest's hooks take longer than it does."""
        if (arguments := self._plain_arguments.get(item.nodeid)) is None:
            item.ihook.pytest_runtest_protocol(item=item, nextitem=None)
            return
        call = pytest.CallInfo.from_call(lambda: item.obj(**arguments), "call")
        self.pytest_runtest_makereport(item, call)

    def _measure_tests(self, files: set[str]) -> None:
        tests, modules = self._fork(lambda: self._trace_tests(files))
        for test, (cpu_s, lines) in tests.items():
            self._cpu_s[test] = cpu_s
            for file, line in lines:
                self._lines[file].setdefault(test, set()).add(line)
        for name in modules:  # or each child would import them again
            with contextlib.suppress(ImportError):
                importlib.import_module(name)
        unused = len(self._items) - len(tests)
        print(f"{len(tests)} tests; {unused} more exceed the budget or fail", flush=True)

    def _trace_tests(self, files: set[str]) -> tuple[dict[str, Any], list[str]]:
        """Return the CPU time and the lines of each passing test, and the modules imported."""
        lines: set[tuple[str, int]] = set()
        failed: set[str] = set()
        self._on_failure = failed.add

        def trace(frame, event, argument):
            if frame.f_code.co_filename not in files:
                return None
            lines.add((frame.f_code.co_filename, frame.f_lineno))
            return trace

        def abort_test(number, frame):
            while frame is not None:  # pytest itself must not be interrupted
                if frame.f_code.co_name == "from_call":
                    pytest.skip("it exceeds the budget")
                frame = frame.f_back

        signal.signal(signal.SIGPROF, abort_test)
        tests = {}
        for item in self._items.values():
            lines.clear()
            started_s = time.process_time()
            signal.setitimer(signal.ITIMER_PROF, self._budget_s * _TRACING_SLOWDOWN, 0.1)
            sys.settrace(trace)
            self._run_test(item)
            sys.settrace(None)
            signal.setitimer(signal.ITIMER_PROF, 0)
            if item.nodeid not in failed:
                cpu_s = (time.process_time() - started_s) / _TRACING_SLOWDOWN
                tests[item.nodeid] = (cpu_s, list(lines))
        return tests, [name for name in sys.modules if name.startswith("dray.")]

    def _select_tests(self, source: Source, lines: range | None) -> list[str]:
        """Return quick and varied tests that run some lines; None: that use the module at all."""
        covered = self._lines[source.module.__file__]
        tests = {test for test in covered if lines is None or not covered[test].isdisjoint(lines)}
        if lines is None:  # reading a constant runs no line, so add the tests beside these
            files = {self._items[test].path for test in tests}
            tests = {test for test in self._cpu_s if self._items[test].path in files}
        # Many quick cases that run the same lines must not use up the budget.
        paths: Counter[frozenset[int]] = Counter()
        repeats = {}
        for test in sorted(tests, key=self._cpu_s.__getitem__):
            paths[path := frozenset(covered.get(test, ()))] += 1
            repeats[test] = paths[path]
        ranked = sorted(repeats, key=lambda test: (test not in covered, repeats[test]))
        totals_s = itertools.accumulate(map(self._cpu_s.get, ranked))
        return ranked[: sum(total_s <= self._budget_s for total_s in totals_s)]

    def _find_killer(self, source: Source, changes: list[ast.stmt], tests: list[str]) -> str:
        """Return the first test that fails after some changes; empty: all pass."""

        def run() -> str:
            signal.setitimer(signal.ITIMER_PROF, 2 + 5 * self._budget_s)  # ends an endless loop
            try:
                source.load(changes)
            except TypeError, ValueError, AttributeError, LookupError:
                return "(import)"
            self._on_failure = self._exit_with
            for test in tests:
                self._run_test(self._items[test])
            return ""

        killer = self._fork(run)
        return "(timeout)" if killer is None else killer

    def _try_source(self, source: Source) -> None:
        kinds = ast.FunctionDef | ast.ClassDef | ast.Assign | ast.AnnAssign
        unchanged = [node for node in source.tree.body if isinstance(node, kinds)]
        failure = self._find_killer(source, unchanged, self._select_tests(source, None))
        assert not failure, f"{failure} fails although {source.path} is not mutated"
        mutants = source.list_mutants()
        kills: defaultdict[range | None, Counter[str]] = defaultdict(Counter)
        killed = sum(self._try_mutant(mutant, kills) for mutant in mutants)
        self.counts[source.path] = (killed, len(mutants))
        print(f"{source.path}: {killed}/{len(mutants)} killed", flush=True)

    def _try_mutant(self, mutant: Mutant, kills: defaultdict[range | None, Counter[str]]) -> bool:
        """Return whether a mutant is killed; `kills` counts the killers of each statement."""
        known = self._killers.get(mutant.key)
        if known and self._only_survivors:
            return True
        lines = mutant.find_statement_lines()
        tests = self._select_tests(mutant.source, lines)
        likely = [known, *(test for test, _ in kills[lines].most_common())]
        tests = [test for test in dict.fromkeys(likely + tests) if test in self._cpu_s]
        killer = self._find_killer(mutant.source, mutant.parse_changes(), tests) if tests else ""
        self._killers[mutant.key] = killer
        if killer:
            kills[lines][killer] += 1
        else:
            print(f"  {mutant.describe()}{'' if tests else '  (not covered)'}", flush=True)
        return bool(killer)
