"""The recorded results are those of `docker compose`, and dray gives them in all scenarios."""

import dataclasses

import pytest

from tests.differential import parallel_runner
from tests.differential.scenario import load_scenarios


@pytest.mark.timeout(1800)
def test_docker_compose_still_gives_the_recorded_parity_results():
    """Recording again changes nothing that is compared."""
    scenarios = [
        dataclasses.replace(
            scenario, steps=[dataclasses.replace(step, differs={}) for step in scenario.steps]
        )
        for scenario in load_scenarios()
    ]
    with parallel_runner.start_compose() as compose:
        parallel_runner.assert_no_faults(compose, scenarios)


@pytest.mark.timeout(2400)
def test_dray_matches_the_recorded_compose_results_except_declared_differences():
    """No scenario has an undeclared or silent difference."""
    with parallel_runner.start_dray() as dray:
        parallel_runner.assert_no_faults(dray, load_scenarios())
