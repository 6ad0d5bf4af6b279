"""Decides which releases work together: each one works with the release before it.

Where two programs meet, the newer one checks the other. No other code compares versions.
"""

from __future__ import annotations

from typing import Final

from dray.errors import FailedPrecondition

WIRE_MINOR: Final = 21  # raise it in each release that changes what programs send to each other
WIRE_MINOR_MIN: Final = WIRE_MINOR - 1
STOPPED_UPGRADE_HINT: Final = (
    "stop its daemons, install this release, and start them again; "
    'see "Upgrade across several releases" in the manual'
)


def find_version_gap(
    peer: str, wire_minor: int, hint: str = STOPPED_UPGRADE_HINT
) -> FailedPrecondition | None:
    """Return the error for a peer that is too old; None: it works with this release.

    Args:
        peer: How the message names it, such as "node host1".
        wire_minor: The version that it speaks.
        hint: How to upgrade it.
    """
    if wire_minor >= WIRE_MINOR_MIN:
        return None
    return FailedPrecondition(f"{peer} is more than one release of dray behind", hint=hint)
