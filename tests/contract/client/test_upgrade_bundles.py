"""A scheduler stores only intact bundles, and serves its own and those of the latest upgrade."""

from __future__ import annotations

import asyncio
import hashlib
import socket
from types import SimpleNamespace

import pytest

from dray.cli.workflows.remote.bundles import ClusterRelease, obtain_bundle
from dray.errors import FailedPrecondition, InvalidRequest, NotFound, ResourceExhausted
from dray.scheduler.features.upgrades import bundles
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import UPGRADE_KEY
from dray.scheduler.store.interface import Put
from dray.views import Upgrade, UpgradeBundle, UpgradePhase
from tests.contract.client.rig import ApiScheduler, cluster
from tests.unit.cli.bundles import make_bundle

CONTENT = b"bundle" * 200_000
BUNDLE = UpgradeBundle("amd64", hashlib.sha256(CONTENT).hexdigest(), len(CONTENT))


async def chunks(content):
    """Yield the content in one piece."""
    yield content


async def test_a_damaged_bundle_is_refused_and_a_good_one_is_served_to_an_upgrade(
    tmp_path, monkeypatch
):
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
        named = client.download_bundle(version="0.2.0", architecture="amd64")
        assert b"".join([chunk async for chunk in named]) == CONTENT
        assert (await client.get_status()).upgrade == upgrade


async def test_a_full_disk_is_reported_with_its_host(tmp_path, monkeypatch):
    """The user does not know which manager got the upload."""
    monkeypatch.setattr("dray.bundle.directory.free_bytes_min", lambda total_bytes: total_bytes)
    with pytest.raises(ResourceExhausted, match=f"{socket.gethostname()} has .* and needs"):
        await bundles.BundleStore(tmp_path).store(BUNDLE, chunks(CONTENT))


@pytest.fixture
def release(tmp_path, monkeypatch):
    """Return the directory that the scheduler runs from; its archive is gone."""
    monkeypatch.setattr(ApiScheduler, "directory", tmp_path)
    monkeypatch.chdir(tmp_path)
    make_bundle(tmp_path / "opt", "1.0.0").unlink()
    directory = (tmp_path / "opt/1.0.0.amd64").rename(tmp_path / "opt/1.0.0")
    monkeypatch.setattr(bundles, "find_running_bundle", lambda: directory)
    return directory


async def test_the_cluster_serves_only_an_intact_bundle_of_the_right_version_and_arch(
    release, tmp_path
):
    """Never one of another version or architecture, and never a damaged one."""
    settings = SimpleNamespace(environment={"DRAY_BUNDLE_CACHE": str(tmp_path / "cache")})
    context = SimpleNamespace(settings=settings, warn=[].append)
    async with cluster() as made, made.client() as client:

        def obtain(version, architecture):
            return obtain_bundle(
                context, [], architecture, ClusterRelease(version, client), tmp_path
            )

        assert (await obtain("1.0.0", "amd64")).manifest.version == "1.0.0"
        for asked in (("1.0.0", "arm64"), ("1.0.1", "amd64"), ("../opt/1.0.0", "amd64")):
            with pytest.raises(NotFound, match="the cluster cannot provide"):
                await obtain(*asked)
        await asyncio.to_thread((release / "file").write_text, "y")
        with pytest.raises(FailedPrecondition, match="file does not match"):
            await obtain("1.0.0", "amd64")
