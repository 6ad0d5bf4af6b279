"""Defines how a failed `pre_stop` hook is reported to clients."""

from __future__ import annotations

from typing import Final

PRE_STOP_EVENT_REASON: Final = "pre_stop failed"
