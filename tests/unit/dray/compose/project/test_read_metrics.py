"""`x-dray.read_metrics` needs a container whose loopback is its own."""

from __future__ import annotations

import json

import pytest

from dray.compose import LoadRequest, Rejected, load
from tests.support.compose_cases.files import FOLDER, MemoryFiles


@pytest.mark.parametrize(
    ("value", "mode"), [(True, "host"), (True, "none"), (True, "service:db"), ("maybe", "bridge")]
)
def test_read_metrics_is_refused_if_not_boolean_or_without_a_cluster_network(
    value: object, mode: str
) -> None:
    """On the host's network, every user of the node could read the metrics."""
    reader = {"image": "a:1", "network_mode": mode, "x-dray": {"read_metrics": value}}
    text = json.dumps({"name": "shop", "services": {"web": reader, "db": {"image": "b:1"}}})
    result = load(LoadRequest((f"{FOLDER}/compose.yaml",)), MemoryFiles({"compose.yaml": text}))
    assert isinstance(result, Rejected)
    assert [str(problem.path) for problem in result.problems] == [
        "services.web.x-dray.read_metrics"
    ]
