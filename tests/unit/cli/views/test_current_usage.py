"""The dashboards show only usage that is current."""

from dray.cli.dashboard.core.usage import current_usage, task_key
from dray.views import SlotState
from tests.unit.cli.views.builders import a_task_view


def test_a_replica_on_a_lost_node_has_no_usage():
    """Its last report may be days old."""
    running = a_task_view(1, cpu_millis=100)
    lost = a_task_view(2, state=SlotState.UNKNOWN, cpu_millis=900)
    usage = current_usage([running, lost], [])
    assert task_key(lost) not in usage
    assert usage["shop"] == usage[task_key(running)]
