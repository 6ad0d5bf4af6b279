"""The quick scenarios give the results that were recorded with `docker compose`."""

import pytest

from tests.differential import parallel_runner
from tests.differential.runner import Program
from tests.differential.scenario import Spelling, load_scenarios


@pytest.mark.timeout(600)
@pytest.mark.parametrize("spelling", Spelling)
def test_quick_scenarios_match_docker_compose(cluster, spelling):
    """None has an undeclared or silent difference."""
    scenarios = [scenario for scenario in load_scenarios() if scenario.quick]
    assert scenarios
    parallel_runner.assert_no_faults(Program.for_dray(cluster, spelling), scenarios)
