"""Defines how a failed `pre_stop` hook is reported: by a node to the leader, and on to clients."""

from __future__ import annotations

from typing import Final

PRE_STOP_REASON_PREFIX: Final = "pre_stop "  # of the reason of a STOPPED attempt
PRE_STOP_EVENT_REASON: Final = "pre_stop failed"
