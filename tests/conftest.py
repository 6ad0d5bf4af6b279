"""What every test gets: the guards, reproducible examples, and the lab's fixtures."""

from __future__ import annotations

import gc
import os

from hypothesis import HealthCheck, settings

pytest_plugins = [
    "tests.support.plugins.guard",
    "tests.support.plugins.report",
    "tests.support.plugins.suites",
    "tests.texts.plugin",
    "tests.support.plugins.coverage_exclusions",
    "tests.lab.fixtures",
]

# No example database: a failure prints a blob that reproduces it anywhere.
settings.register_profile(
    "local",
    database=None,
    deadline=None,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.register_profile("ci", settings.get_profile("local"), derandomize=True)
settings.load_profile("ci" if os.environ.get("CI") == "true" else "local")
settings.register_profile("fast", settings.default, max_examples=20)

# At the default of 700, the simulations spend much of their time in garbage collections.
gc.set_threshold(10_000)
