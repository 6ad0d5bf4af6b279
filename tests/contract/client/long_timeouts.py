"""Lengthens the short timeouts after which dray goes on without a response.

In these tests the response always comes, so only a busy machine would make one expire, and change
the result. A test of such a timeout sets it again.

After each of them dray refuses, says that it does not know, keeps its last result, or omits a
detail. A timeout that would let a safety check pass is a bug, and must not be hidden here.
"""

from __future__ import annotations

import pytest

from dray.scheduler.state.peers import Peers
from tests.support.deadlines import HANG_TIMEOUT_S

_TIMEOUTS = (
    "dray.cli.parser.completion_candidates.RESPONSE_TIMEOUT_S",
    "dray.cli.web.permissions.TIMEOUT_S",
    "dray.cli.web.session_clients.FIRST_STATE_TIMEOUT_S",
    "dray.cli.workflows.wait.deployed._FETCH_TIMEOUT_S",
    "dray.docker_api.container_mirror._FIRST_REFRESH_TIMEOUT_S",
    "dray.docker_api.container_mirror._IMAGES_TIMEOUT_S",
    "dray.docker_api.gate._REFRESH_WAIT_S",
    "dray.scheduler.commands.writer._READ_YOUR_WRITE_TIMEOUT_S",
    "dray.scheduler.features.credentials.deploy_keys._RECORD_USE_TIMEOUT_S",
    "dray.scheduler.features.credentials.membership._RECORD_RENEWAL_TIMEOUT_S",
    "dray.scheduler.features.credentials.oidc._DOWNLOAD_TIMEOUT_S",
    "dray.scheduler.features.images.lost_builds.SEARCH_TIMEOUT_S",
    "dray.scheduler.features.risks.feature.PREVIEW_TIMEOUT_S",
    "dray.scheduler.features.waits.feature.EXPLAIN_TIMEOUT_S",
    "dray.scheduler.features.web.provider._PROBE_TIMEOUT_S",
    "dray.scheduler.features.web.provider._TIMEOUT_S",
)


@pytest.fixture(autouse=True)
def long_timeouts(monkeypatch):
    """Replace those timeouts, and that of every call which a follower makes to the leader."""
    call_leader = Peers.call_leader

    async def call_leader_patiently(peers, method, request, timeout_s, leader=None):
        return await call_leader(peers, method, request, max(timeout_s, HANG_TIMEOUT_S), leader)

    monkeypatch.setattr(Peers, "call_leader", call_leader_patiently)
    for name in _TIMEOUTS:
        monkeypatch.setattr(name, HANG_TIMEOUT_S)
