"""The repository and servers that syncs fetch from."""

import asyncio
import socket

import pytest

from dray.access.secret_sources import SecretSources
from dray.scheduler.features.projects.compose.conversion import convert_bundle
from dray.scheduler.features.projects.compose.loader import BundleLoader
from dray.views import SyncCredentials
from tests.contract.client.long_timeouts import long_timeouts  # noqa: F401
from tests.support.servers.git import PASSWORD, GitRemote, serve_https


@pytest.fixture
def remote(tmp_path):
    """Return an empty repository."""
    return GitRemote(tmp_path / "shop")


@pytest.fixture
def https(remote):
    """Serve `remote`; give its URL and credentials."""
    with serve_https(remote.directory.parent) as (url, certificate):
        yield f"{url}/shop", SyncCredentials(password=PASSWORD, ca_certificates=certificate)


@pytest.fixture
def hanging_url():
    """Give the URL of a server that never responds."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"http://127.0.0.1:{listener.getsockname()[1]}/shop"


@pytest.fixture
def loader_in_thread(monkeypatch):
    """Save the start of a worker process for each commit."""

    async def load(_self, bundle, _caller, get_deployed):
        resolver = SecretSources.for_age_key(bundle.age_key) if bundle.age_key else None
        return await asyncio.to_thread(convert_bundle, bundle, get_deployed, resolver)

    monkeypatch.setattr(BundleLoader, "load", load)
