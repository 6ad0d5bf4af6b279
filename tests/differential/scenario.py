"""Loads the scenarios, Compose's recorded results, and the list of deliberate differences."""

import fnmatch
import functools
import hashlib
import json
from dataclasses import dataclass, field, replace
from enum import StrEnum
from pathlib import Path

import yaml

DIRECTORY = Path(__file__).parent
# Put before each file on one line, so that the line numbers of YAML errors are off by one only.
ANCHORS = (
    "anchors: [&box {image: 'dray-test/busybox:1', init: true},"
    " &idle {<<: *box, command: [sleep, '9999']}]\n"
)


class Spelling(StrEnum):
    """The two ways to write a command of dray, which must have the same effect."""

    OWN = "dray"
    COMPOSE = "dray compose"


@dataclass(frozen=True)
class Step:
    """A shell command, and how its result is compared."""

    do: str
    order: bool = False
    settle: bool = False
    stderr: str = r"^err:.*"
    ignore: list[str] = field(default_factory=list)
    differs: dict[str, list[str]] = field(default_factory=dict)
    is_script: bool = False


@dataclass(frozen=True)
class Scenario:
    """A project's files, and the steps to run in its directory."""

    area: str
    name: str
    files: dict[str, str]
    steps: list[Step]
    quick: bool = False
    host_resolv_conf: str = ""
    before: str = ""  # starts the project with Compose, for an import
    alone: bool = False

    @property
    def project(self):
        """The name of its project."""
        return "p" + hashlib.sha256(self.name.encode()).hexdigest()[:6]

    @property
    def is_script(self):
        """Whether the steps rely on how long Compose waits, and on the columns of its lists."""
        return self.area in ("scripts", "compose_command")

    @property
    def fingerprint(self):
        """A hash of everything that a recording depends on."""
        steps = [(step.do, step.order, step.settle, step.stderr) for step in self.steps]
        inputs = json.dumps([self.files, steps, self.host_resolv_conf + self.before])
        return hashlib.sha256(inputs.encode()).hexdigest()[:12]

    @property
    def differences(self):
        """The names of the deliberate differences that the scenario shows."""
        return {name for step in self.steps for name in step.differs}

    def drop_differences(self, names):
        """Return the scenario for a program that does not have these differences."""
        steps = [
            replace(step, differs={n: a for n, a in step.differs.items() if n not in names})
            for step in self.steps
        ]
        return replace(self, steps=steps)


@dataclass(frozen=True)
class Difference:
    """A deliberate difference; `says` is a pattern for dray's message about it."""

    compose: str
    dray: str
    reason: str
    says: str
    scope: str = "files"


def load_scenarios(*patterns):
    """Return the scenarios whose area or name matches a pattern; all without one."""
    return [
        _parse_scenario(path.stem, name, **fields)
        for path in sorted(DIRECTORY.glob("scenarios/*.yaml"))
        for name, fields in yaml.load(ANCHORS + path.read_text(), yaml.CSafeLoader).items()
        if name != "anchors" and not name.startswith("x-")
        if not patterns or path.stem in patterns or any(fnmatch.fnmatch(name, p) for p in patterns)
    ]


def _parse_scenario(area, name, steps, compose=None, files=None, **options):
    contents = ({"compose.yaml": compose} if compose else {}) | (files or {})
    if "before" in options:
        contents = _read_server_project() | contents
    texts = {
        path: content if isinstance(content, str) else yaml.safe_dump(content, sort_keys=False)
        for path, content in contents.items()
    }
    return Scenario(area, name, texts, [_parse_step(step) for step in steps], **options)


@functools.cache
def _read_server_project():
    root = DIRECTORY / "server_project"
    paths = sorted(path for path in root.rglob("*") if path.is_file())
    return {str(path.relative_to(root)): path.read_text() for path in paths}


def _parse_step(step):
    if isinstance(step, str):
        return Step(step)
    if "script" in step:
        # A script has the shell's defaults, and its progress report is not an outcome.
        return Step(f"set +o pipefail; exec >&2\n{step['script']}", is_script=True)
    return Step(**step)


def load_differences():
    """Return the deliberate differences by name."""
    entries = yaml.safe_load((DIRECTORY / "differences.yaml").read_text())
    return {name: Difference(**fields) for name, fields in entries.items()}


def load_recording(scenario):
    """Return Compose's result of each step, or None if the scenario has changed since."""
    recording = _read_area(scenario.area).get(scenario.name)
    return recording["steps"] if recording and recording["of"] == scenario.fingerprint else None


def save_recording(scenario, results):
    """Store Compose's results, one step per line, and drop those of removed scenarios."""
    recordings = _read_area(scenario.area)
    recordings[scenario.name] = {"of": scenario.fingerprint, "steps": results}
    entries = [
        f'"{name}": {{"of": "{recordings[name]["of"]}", "steps": [\n'
        + ",\n".join(f"  {json.dumps(step)}" for step in recordings[name]["steps"])
        + "\n]}"
        for name in (other.name for other in load_scenarios(scenario.area))
        if name in recordings
    ]
    (DIRECTORY / f"recorded/{scenario.area}.json").write_text("{\n" + ",\n".join(entries) + "\n}\n")


def _read_area(area):
    path = DIRECTORY / f"recorded/{area}.json"
    return json.loads(path.read_text()) if path.exists() else {}
