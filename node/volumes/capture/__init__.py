"""Makes a crash-consistent local copy of directories while containers write to them."""

from dray.node.volumes.capture.coordinator import CaptureResult, CaptureSource, capture_directories
from dray.node.volumes.capture.pauses import PauseRegistry
from dray.node.volumes.capture.users import DirectoryUser, list_directory_users

__all__ = [
    "CaptureResult",
    "CaptureSource",
    "DirectoryUser",
    "PauseRegistry",
    "capture_directories",
    "list_directory_users",
]
