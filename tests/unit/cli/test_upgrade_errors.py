"""Errors of `dray cluster upgrade` before an upgrade starts."""

from __future__ import annotations

import argparse
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from dray.cli.commands.cluster import upgrade
from dray.cli.workflows.upgrade.command import upload_bundle
from dray.errors import Unavailable, UsageError
from dray.views import UpgradeBundle


@pytest.mark.parametrize("others", [[], ["dray-0.2.0-linux-arm64.tar.zst"]])
def test_a_bundle_path_given_as_the_ssh_user_is_a_usage_error(others):
    """The user is optional, so the parser gives it the next word."""
    parser = argparse.ArgumentParser()
    upgrade.add_arguments(parser)
    args = parser.parse_args(["--ssh", "dray-0.2.0-linux-amd64.tar.zst", *others])
    with pytest.raises(UsageError, match="for a user"):
        upgrade.run(args, None)


async def test_an_interrupted_bundle_upload_raises_with_a_hint_to_retry():
    """The transport's message alone says neither what failed nor that nothing has changed."""
    client = AsyncMock()
    client.upload_bundle.side_effect = Unavailable("Stream removed")
    with pytest.raises(Unavailable, match="cannot upload bundle: Stream removed") as raised:
        await upload_bundle(client, Path("bundle"), UpgradeBundle())
    assert "again" in raised.value.hint
