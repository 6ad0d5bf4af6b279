"""Records which tests could notice which mutants, in one file for each test file."""

from __future__ import annotations

import collections
import functools
import hashlib
import json
import zlib
from collections.abc import Collection, Iterator
from dataclasses import asdict, dataclass
from pathlib import Path

from tests.tools.mutation.conditions import Mutant
from tests.tools.mutation.forks import Outcome


@dataclass(frozen=True, slots=True)
class Trace:
    """What the tests of one file have evaluated without a mutant.

    Attributes:
        digest: That of the test file.
        module_digests: Those of the modules in which the tests have evaluated a condition.
        durations_s: The tests that have passed.
        masks: For each condition and value, a bit for each test in which it had that value.
    """

    digest: str
    module_digests: dict[str, str]
    durations_s: dict[str, float]
    masks: dict[str, int]

    def is_current(self, test_file: str, modules: Collection[str]) -> bool:
        """Return whether the test file is unchanged, and those of the modules that it reaches."""
        reached = self.module_digests.keys() & modules
        return self.digest == hash_file(test_file) and all(
            self.module_digests[module] == hash_file(module) for module in reached
        )

    def list_tests(self, mutant: Mutant) -> Iterator[tuple[str, float]]:
        """Yield the tests in which the mutant would change a value, with their durations."""
        if mask := self.masks.get(_build_key(mutant.condition, not mutant.value)):
            yield from (
                test for bit, test in enumerate(self.durations_s.items()) if mask >> bit & 1
            )


def build_trace(test_file: str, outcomes: list[Outcome]) -> Trace:
    """Return the trace of a file's tests. One that fails without a mutant can catch nothing."""
    passed = [outcome for outcome in outcomes if outcome.has_passed]
    masks: collections.Counter[tuple[str, bool]] = collections.Counter()
    for bit, outcome in enumerate(passed):
        for condition, value in outcome.seen:
            masks[condition, value] |= 1 << bit
    modules = {condition.partition(" ")[0] for condition, _ in masks}
    return Trace(
        hash_file(test_file),
        {module: hash_file(module) for module in modules},
        {outcome.test: outcome.duration_s for outcome in passed},
        {_build_key(condition, value): mask for (condition, value), mask in masks.items()},
    )


def read_trace(directory: Path, test_file: str) -> Trace | None:
    """Return the saved trace of a test file, if there is one."""
    path = directory / f"{test_file}.json"
    return Trace(**json.loads(path.read_text())) if path.exists() else None


def save_trace(directory: Path, test_file: str, trace: Trace) -> None:
    """Save the trace of a test file for later runs."""
    save_json(directory / f"{test_file}.json", asdict(trace))


def save_json(path: Path, value: object) -> None:
    """Replace a file in one step, so that a run can be interrupted at any time."""
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_suffix(".new")
    temporary.write_text(json.dumps(value))
    temporary.replace(path)


@functools.cache
def hash_file(path: str) -> str:
    """Return a digest of a file's content."""
    return hashlib.sha256(Path(path).read_bytes()).hexdigest()[:16]


def _build_key(condition: str, value: bool) -> str:
    """Return a short key. A collision only makes a mutant run tests that cannot notice it."""
    return f"{zlib.crc32(condition.encode()):x}{'+' if value else '-'}"
