"""The kernel kills new and stateless containers before a database."""

import pytest

from dray.model import Mount, MountKind, ResourceLimits
from dray.node.agent.core.oom_scores import choose_oom_score
from tests.support.clusters.node_agent import an_entry


@pytest.mark.parametrize(
    ("options", "scores"),
    [
        ({}, [1000, 550]),
        ({"mounts": (Mount(MountKind.BIND, source="/srv/a", target="/uploads"),)}, [700, 250]),
        ({"mounts": (Mount(MountKind.VOLUME, source="a", target="/var/lib/mysql"),)}, [0, 0]),
        ({"limits": ResourceLimits(oom_score_adj=-100)}, [0, 0]),
    ],
)
def test_older_and_stateful_containers_get_lower_oom_scores(options, scores):
    """A service with a score of its own gets no other."""
    assert [choose_oom_score(an_entry(**options), is_new=new) for new in (True, False)] == scores
