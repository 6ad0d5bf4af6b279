"""mypy refuses to mix planner time with a date, and at run time it is a plain float."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from dray.scheduler.store.core import planner_time

ACCEPTED = ["wait(now + 5.0)", "show(now - since)", "now - 5.0 >= since", "since > 0"]
REFUSED = ["wait(date)", "show(now)", "now < date", "date < now", "date - now", "now - date > 5.0"]


@pytest.mark.slow
def test_mypy_refuses_each_mix_of_planner_time_and_a_date(tmp_path):
    """Only the type's own module is checked, which takes seconds."""
    head = Path(planner_time.__file__).read_text().splitlines()
    head += [
        "def wait(until: PlannerTime) -> None: ...",
        "def show(value: float) -> None: ...",
        "now, since, date = PlannerTime(2.0), PlannerTime(1.0), 3.0",
    ]
    lines = [*head, *ACCEPTED, *REFUSED]
    (tmp_path / "sample.py").write_text("\n".join(lines))

    command = [sys.executable, "-m", "mypy", "--strict", "--config-file=", "sample.py"]
    output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    numbers = {int(n) for n in re.findall(r"^sample\.py:(\d+): error", output.stdout, re.MULTILINE)}
    assert [lines[number - 1] for number in sorted(numbers)] == REFUSED


def test_planner_time_is_a_float_at_run_time():
    """The codec stores it as a double, and arithmetic costs nothing extra."""
    assert planner_time.PlannerTime is float
