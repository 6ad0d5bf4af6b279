"""Errors of `dray cluster upgrade` before an upgrade starts."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from dray.cli.workflows.upgrade.command import upload_bundle
from dray.errors import Unavailable
from dray.views import UpgradeBundle


async def test_an_interrupted_bundle_upload_raises_with_a_hint_to_retry():
    """The transport's message alone says neither what failed nor that nothing has changed."""
    client = AsyncMock()
    client.upload_bundle.side_effect = Unavailable("Stream removed")
    with pytest.raises(Unavailable, match="cannot upload bundle: Stream removed") as raised:
        await upload_bundle(client, Path("bundle"), UpgradeBundle())
    assert "again" in raised.value.hint
