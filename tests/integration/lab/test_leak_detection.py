"""The test command finds what a test leaves on the machine. Each thing is left on purpose.

The rules that need neither root nor an engine to break are in
tests/conventions/test_checks_detect_violations.py.
"""

from __future__ import annotations

import contextlib
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import pytest

from tests.conventions.repository_copy import Copy, Verdict
from tests.lab.fixtures import LabFactory
from tests.lab.images import ALL
from tests.lab.wait import wait_for
from tests.support.plugins.guard import FAULTS_NAME

NAMESPACE: Final = FAULTS_NAME
INTERFACE: Final = f"{FAULTS_NAME}0"
OTHERS_INTERFACE: Final = "gate0"
IMAGE: Final = ALL[0].reference
_TOP: Final = Path("/sys/fs/cgroup")
CGROUP: Final = (_TOP if (_TOP / "cgroup.procs").exists() else _TOP / "pids") / FAULTS_NAME

# What each faulty test runs, and what must be said of it.
FAULTS: Final = {
    "container": (["docker", "create", "--name", "dray-gate", IMAGE, "true"], "dray-gate"),
    "namespace": (["ip", "netns", "add", NAMESPACE], f"network namespace /run/netns/{NAMESPACE}"),
    "interface": (["ip", "link", "add", INTERFACE, "type", "bridge"], f"interface {INTERFACE}"),
    "mount": (["mount", "-t", "tmpfs", "dray-gate", "{folder}"], "mount {folder}"),
    "cgroup": (["mkdir", str(CGROUP)], f"cgroup {CGROUP}"),
}
TEST: Final = '''"""Leaves a {name} behind."""

import subprocess


def test_fault() -> None:
    """Leave a {name} behind."""
    subprocess.run({command!r}, check=True)
'''
# A test that waits while somebody else makes things on the machine.
WAITS: Final = '''"""Leaves nothing behind."""

from pathlib import Path

from tests.lab.wait import wait_for


def test_waits() -> None:
    """Wait until others have made something."""
    Path({begun!r}).touch()
    wait_for(Path({made!r}).exists, "others have made something")
'''
FAULT_LINE: Final = 6  # of the test function


@contextlib.contextmanager
def cleaned(folder: Path) -> Iterator[None]:
    """Remove afterwards what the faulty tests leave on the machine itself."""
    named = Path("/run/netns")  # which `ip netns` mounts on itself when it is used first
    had_named = named.exists()
    was_mounted = f" {named} " in Path("/proc/self/mountinfo").read_text()
    try:
        yield
    finally:
        for command in (
            ["ip", "netns", "delete", NAMESPACE],
            ["ip", "link", "delete", INTERFACE],
            ["ip", "link", "delete", OTHERS_INTERFACE],
            ["umount", str(folder)],
            ["rmdir", str(CGROUP)],
        ):
            subprocess.run(command, check=False, capture_output=True)
        if not was_mounted:
            subprocess.run(["umount", str(named)], check=False, capture_output=True)
        if not had_named and named.exists():
            named.rmdir()


@pytest.fixture
def verdict(lab_factory: LabFactory, tmp_path: Path) -> Iterator[tuple[Verdict, Path]]:
    """Run the integration layer with nothing in it but the faults, beside a real engine."""
    host = lab_factory(1).host(1)
    folder = tmp_path / "mounted"
    folder.mkdir()
    bench = Copy(tmp_path / "tree", without=("tests/integration/",))
    for name, (words, _) in FAULTS.items():
        command = [word.format(folder=folder) for word in words]
        text = TEST.format(name=name, command=command)
        bench.append(f"tests/integration/test_{name}.py", text)
    with cleaned(folder):
        try:
            found = bench.test("--layer", "integration", variables={"DOCKER_HOST": host.docker_url})
            yield found, folder
        finally:
            for container in host.containers(name="dray-gate", with_ended=True):
                container.remove(force=True)


def test_each_leaked_resource_fails_its_test(verdict: tuple[Verdict, Path]) -> None:
    """A container, namespace, interface, mount and cgroup each fail the test that left it."""
    found, folder = verdict
    for name, (_, says) in FAULTS.items():
        path = f"tests/integration/test_{name}.py"
        assert found.names(path, FAULT_LINE, says.format(folder=folder)), (name, found.output)
    assert found.output.splitlines()[-1] == f"0 passed, {len(FAULTS)} failed"


def test_resources_of_other_programs_are_not_leaks(tmp_path: Path) -> None:
    """A namespace, interface, mount and cgroup of another program fail no test."""
    begun, made, folder = (tmp_path / name for name in ("begun", "made", "mounted"))
    folder.mkdir()
    bench = Copy(tmp_path / "tree", without=("tests/integration/",))
    bench.append("tests/integration/test_waits.py", WAITS.format(begun=str(begun), made=str(made)))
    with cleaned(folder), ThreadPoolExecutor() as pool:
        running = pool.submit(bench.test, "--layer", "integration")
        wait_for(begun.exists, "the test has begun", deadline_s=60)
        for command in (
            ["ip", "netns", "add", NAMESPACE],
            ["ip", "link", "add", OTHERS_INTERFACE, "type", "bridge"],
            ["mount", "-t", "tmpfs", "dray-gate", str(folder)],
            ["mkdir", str(CGROUP)],
        ):
            subprocess.run(command, check=True)
        with subprocess.Popen(["sleep", "60"]) as member:
            (CGROUP / "cgroup.procs").write_text(str(member.pid))
            made.touch()
            found = running.result()
            member.kill()
    assert found.status == 0, found.output
    assert found.output.splitlines()[-1] == "1 passed, 0 failed"
