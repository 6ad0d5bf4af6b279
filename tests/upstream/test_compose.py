"""The recorded results are those of `docker compose`, and dray gives them in all scenarios."""

import pytest

from tests.differential import parallel_runner
from tests.differential.scenario import Spelling, load_scenarios


@pytest.mark.timeout(1800)
def test_docker_compose_still_gives_the_recorded_parity_results():
    """Recording again changes nothing that is compared."""
    with parallel_runner.start_compose() as compose:
        parallel_runner.assert_no_faults(compose, load_scenarios())


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("spelling", Spelling)
def test_dray_matches_the_recorded_compose_results_except_declared_differences(spelling):
    """No scenario has an undeclared or silent difference."""
    with parallel_runner.start_dray(spelling) as dray:
        parallel_runner.assert_no_faults(dray, load_scenarios())
