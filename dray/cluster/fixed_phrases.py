"""Defines the phrases that stand for a code where only text reaches the reader.

The writer and the reader may run different releases, so these must never be reworded.
"""

from __future__ import annotations

from typing import Final

NO_RESPONSE: Final = "does not respond"  # in the output of `dray join`, which is read over SSH
