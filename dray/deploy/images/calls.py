"""Defines the calls that pinning and pulling images need."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from typing import Protocol

from dray.views import (
    FetchImageResponse,
    GetProjectResponse,
    ImageFetch,
    ImageInfo,
    ImageQuery,
    ListNodesResponse,
    ListTasksResponse,
)

__all__ = ["ImageCalls"]


class ImageCalls(Protocol):
    """A part of `Client`, which a scheduler also serves to itself."""

    async def get_project(self, project: str, /, *, with_environment: bool) -> GetProjectResponse:
        """Return a project's spec, or raise NotFound."""
        ...

    async def list_nodes(self) -> ListNodesResponse:
        """Return all nodes."""
        ...

    async def list_tasks(self, project: str, services: Sequence[str], /) -> ListTasksResponse:
        """Return the tasks of a project's services."""
        ...

    def inspect_images(
        self, node: str, query: ImageQuery, *, project: str
    ) -> AsyncGenerator[ImageInfo, None]:
        """Have a node look images up."""
        ...

    def fetch_image(
        self, node: str, image: ImageFetch, *, project: str
    ) -> AsyncGenerator[FetchImageResponse, None]:
        """Have a node pull an image."""
        ...
