"""Describes an image that tasks still run, although their tag names another one now."""

from __future__ import annotations

from typing import NamedTuple


class RunningImage(NamedTuple):
    """The image of a service's tasks.

    Attributes:
        service: The service's name in its project.
        revision: The newest revision that the tasks match; 0: the service's newest.
        image_id: The image's id in their node's engine, "sha256:…"; empty: unknown.
        next_image_id: The id of the image that the new revision names; empty: it has only the tag.
    """

    service: str
    revision: int
    image_id: str
    next_image_id: str = ""
