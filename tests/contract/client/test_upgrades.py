"""A scheduler stores only intact bundles, and serves only those of the latest upgrade."""

from __future__ import annotations

import asyncio
import hashlib
import socket

import pytest

from dray.errors import InvalidRequest, NotFound, ResourceExhausted
from dray.scheduler.features.upgrades import bundles
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import UPGRADE_KEY
from dray.scheduler.store.interface import Put
from dray.views import Upgrade, UpgradeBundle, UpgradePhase
from tests.contract.client.rig import ApiScheduler, cluster

CONTENT = b"bundle" * 200_000
BUNDLE = UpgradeBundle("amd64", hashlib.sha256(CONTENT).hexdigest(), len(CONTENT))


async def chunks(content):
    """Yield the content in one piece."""
    yield content


async def test_a_bundle_arrives_intact_or_not_at_all(tmp_path, monkeypatch):
    """Too short, too long or changed: no file is left."""
    monkeypatch.setattr(ApiScheduler, "directory", tmp_path)
    async with cluster() as made, made.client() as client:
        for damaged in (CONTENT[:-1], CONTENT + b"!", CONTENT.upper()):
            with pytest.raises(InvalidRequest, match="SHA-256"):
                await client.upload_bundle(BUNDLE, chunks(damaged))
        assert not await asyncio.to_thread(lambda: list(tmp_path.glob("bundles/*")))
        await client.upload_bundle(BUNDLE, chunks(CONTENT))
        with pytest.raises(NotFound):
            await anext(client.download_bundle(BUNDLE.sha256))
        upgrade = Upgrade("1", "0.2.0", UpgradePhase.STAGING, bundles=(BUNDLE,))
        await made.write(Put(UPGRADE_KEY, encode(upgrade)))
        assert b"".join([chunk async for chunk in client.download_bundle(BUNDLE.sha256)]) == CONTENT
        assert (await client.get_status()).upgrade == upgrade


async def test_a_full_disk_is_reported_with_its_host(tmp_path, monkeypatch):
    """The user does not know which manager got the upload."""
    monkeypatch.setattr(bundles, "free_bytes_min", lambda total_bytes: total_bytes)
    with pytest.raises(ResourceExhausted, match=f"{socket.gethostname()} has .* and needs"):
        await bundles.BundleStore(tmp_path).store(BUNDLE, chunks(CONTENT))
