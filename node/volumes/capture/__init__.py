"""Makes a crash-consistent local copy of directories while containers write to them."""

from dray.node.volumes.capture.coordinator import (
    CaptureResult,
    CaptureSource,
    DirectoryUser,
    capture_directories,
    list_directory_users,
)
from dray.node.volumes.capture.pauses import PauseRegistry

__all__ = [
    "CaptureResult",
    "CaptureSource",
    "DirectoryUser",
    "PauseRegistry",
    "capture_directories",
    "list_directory_users",
]
