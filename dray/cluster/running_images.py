"""Describes an image that tasks still run, although their tag names another one now."""

from __future__ import annotations

from typing import NamedTuple


class RunningImage(NamedTuple):
    """The image of a service's tasks.

    Attributes:
        service: The service's name in its project.
        revision: The newest revision that the tasks match.
        image_id: The image's id in their node's engine, "sha256:…".
    """

    service: str
    revision: int
    image_id: str
