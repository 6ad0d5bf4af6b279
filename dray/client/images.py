"""Implements the client's calls for a project's image tags and registry logins."""

from __future__ import annotations

from collections.abc import Mapping

from dray import views
from dray.api.v1 import cluster_pb2
from dray.client.unary import DEFAULT_WRITE, UnaryCalls, Write


class ImageTagCalls(UnaryCalls):
    """The calls of a client for what image tags mean, and for the logins that pull them."""

    async def list_tag_pins(self, project: str) -> views.ListTagPinsResponse:
        """Return what the image tags of a project mean, also after it was removed."""
        request = cluster_pb2.ListTagPinsRequest(project=project)
        return await self._call(request, views.ListTagPinsResponse)

    async def set_tag_pins(
        self, project: str, digests: Mapping[str, str], write: Write = DEFAULT_WRITE
    ) -> views.SetTagPinsResponse:
        """Give image tags the digests that the next deployment uses; an empty one forgets a tag."""
        request = cluster_pb2.SetTagPinsRequest(project=project)
        for reference, digest in sorted(digests.items()):
            request.digests.add(key=reference, value=digest)
        return await self._call_write(request, write, views.SetTagPinsResponse)

    async def list_registry_logins(self, project: str) -> views.ListRegistryLoginsResponse:
        """Return the registries for which a project has stored a login."""
        request = cluster_pb2.ListRegistryLoginsRequest(project=project)
        return await self._call(request, views.ListRegistryLoginsResponse)
