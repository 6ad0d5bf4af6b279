"""`dray token --node` during an upgrade."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest

from dray.access.authority import generate_private_key
from dray.addresses import HostPort
from dray.cli.workflows.access.tokens import create_token
from dray.errors import FailedPrecondition
from dray.views import CreateTokenResponse, JoinToken, TokenKind


async def test_a_node_token_is_revoked_if_an_older_scheduler_ignores_the_node() -> None:
    """An older scheduler ignores the node, so its token would admit any number of hosts."""
    client = AsyncMock()
    client.create_token.return_value = CreateTokenResponse(token=JoinToken("ab", TokenKind.WORKER))
    ca_key, hosts = generate_private_key().public_key(), [HostPort("192.0.2.1", 7400)]
    with pytest.raises(FailedPrecondition, match="for one node"):
        await create_token(client, ca_key, TokenKind.WORKER, node="n1", hosts=hosts)
    client.remove_token.assert_awaited_once_with("ab")
