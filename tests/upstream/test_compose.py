"""The recorded results are those of `docker compose`, and dray gives them in all scenarios."""

import pytest

from tests.differential import parallel_runner
from tests.differential.imported import Stage, is_accepted, judge_scenario
from tests.differential.scenario import Spelling, load_scenarios

SCENARIOS = [scenario for scenario in load_scenarios() if not scenario.before]
SCRIPTS = [scenario for scenario in load_scenarios() if scenario.before]
# The README explains these.
KNOWN_GAPS = {
    Stage.IMPORTED: {"server-30-kill-all-and-start-empty"},
    Stage.MOVED: {
        "server-09-renew-in-external-volume",
        "server-10-restart-unhealthy",
        "server-24-restart-and-exec",
    },
}


@pytest.mark.timeout(1800)
def test_docker_compose_still_gives_the_recorded_parity_results():
    """Recording again changes nothing that is compared."""
    with parallel_runner.start_compose() as compose:
        parallel_runner.assert_no_faults(compose, SCENARIOS)


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("spelling", Spelling)
def test_dray_matches_the_recorded_compose_results_except_declared_differences(spelling):
    """No scenario has an undeclared or silent difference."""
    with parallel_runner.start_dray(spelling) as dray:
        parallel_runner.assert_no_faults(dray, SCENARIOS)


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("stage", Stage)
def test_scripts_on_an_imported_server_have_the_recorded_outcome(stage):
    """After a move they may fail instead."""
    with parallel_runner.start_server(stage) as server:
        results = list(parallel_runner.run_all(judge_scenario, server, SCRIPTS))
    reports = [
        f"{scenario.name}: {verdict}\n{report}"
        for scenario, (verdict, report) in results
        if not is_accepted(verdict, stage) and scenario.name not in KNOWN_GAPS.get(stage, ())
    ]
    assert not reports, "\n".join(reports)
