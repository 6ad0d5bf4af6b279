"""The comparison with Compose is recorded, complete, and fails when it should."""

import pytest

from tests.differential.compare import ASPECTS, find_faults
from tests.differential.imported import Verdict, classify_difference
from tests.differential.scenario import (
    Difference,
    Scenario,
    Step,
    load_differences,
    load_recording,
    load_scenarios,
)

SCENARIOS = load_scenarios()


def test_every_scenario_has_a_recording_and_a_unique_name():
    """`python -m tests.differential NAME` records one that is new or changed."""
    assert [scenario.name for scenario in SCENARIOS if load_recording(scenario) is None] == []
    assert len({scenario.name for scenario in SCENARIOS}) == len(SCENARIOS)


def test_every_listed_difference_has_a_scenario():
    """The manual's table is generated from the list, so it names nothing outdated."""
    shown = {name for scenario in SCENARIOS for name in scenario.differences}
    assert shown == set(load_differences())


@pytest.mark.parametrize("aspect", ASPECTS)
def test_a_difference_from_compose_passes_only_if_declared_and_printed(aspect):
    """One that is undeclared, silent or gone is a fault."""
    differences = {"known": Difference("", "", "", says="unlike Compose")}

    def count_faults(differs, result, output):
        scenario = Scenario("area", "name", {}, [Step("true", differs=differs)])
        return len(find_faults(scenario, [{aspect: 1}], [{aspect: result}], [output], differences))

    assert count_faults({}, 1, "") == 0
    assert count_faults({"known": [aspect]}, 2, "unlike Compose") == 0
    assert count_faults({}, 2, "unlike Compose") == 1
    assert count_faults({"known": [aspect]}, 2, "") == 1
    assert count_faults({"known": [aspect]}, 1, "unlike Compose") == 1


def test_a_difference_is_loud_only_if_the_script_itself_newly_fails():
    """A failed check of the outcome is nothing that the script's user would see."""
    scenario = Scenario("area", "name", {}, [Step("backup", is_script=True), Step("check")])
    failed = {"exit": 1}

    assert classify_difference(scenario, [{}, {}], [failed, {}]) is Verdict.LOUD
    assert classify_difference(scenario, [{}, {}], [{}, failed]) is Verdict.SILENT
    assert classify_difference(scenario, [failed, {}], [failed, failed]) is Verdict.SILENT
    assert classify_difference(scenario, [failed, {}], [{}, {}]) is Verdict.SILENT
