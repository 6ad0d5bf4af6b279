"""Decides which releases work together: each one works with the release before it.

Where two programs meet, the newer one checks the other. No other code compares versions.
"""

from __future__ import annotations

import enum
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


class WireMinor(enum.IntEnum):
    """The first `wire_minor` with each addition. The numbers are stored, and never change."""

    FIRST = 1
    LARGE_PROJECTS = 2  # a project is sent in chunks
    CERTIFICATE_FAULTS = 3  # a node reports that its certificate expires or is refused
    PARTIAL_APPLY = 4  # some services are applied, and the project's others stay
    PLACEHOLDERS = 4  # nodes expand templates such as `{{.Task.Slot}}`
    PORT_TAKEOVER = 5  # nodes take a published port over from another program
    SINGLETON_LEASES = 6  # nodes run a singleton only with a lease
    TRAFFIC_SHARES = 7  # nodes split traffic between revisions
    CLUSTER_SETTINGS = 8  # also RPCs between schedulers, and verified copies of volumes
    RELABEL = 9  # labels of configs and secrets are set without their contents
    LOG_ARCHIVE = 10  # nodes archive and filter logs
    ENCRYPTION = 11  # nodes encrypt the tunnel with WireGuard
    NAT_AND_ZONES = 12  # workers behind NAT; connections that prefer the caller's zone
    SELF_UPGRADE = 13  # nodes upgrade themselves at the leader's order
    ON_UNHEALTHY = 14  # schedulers accept `on_unhealthy` and `has_swarm_defaults`
    ATTACH = 15  # attached runs, and runs of a caller's spec
    STOP_OPTIONS = 15  # `stop_grace_s` and `skip_dependents` in requests
    PORT_RANGES = 16  # nodes publish long port ranges; they also check containers' ports
    LOCAL_DIRECTORIES = 17  # nodes fill volumes from a project's directories
    SPARE_IMAGES = 17  # tasks use a spare copy of their image
    STORED_SECRETS = 17  # schedulers accept a secret with `stored_key`
    ANONYMOUS_LEASES = 18  # nodes stop the writer of a replicated anonymous volume
    COMPOSE_INSPECTION = 18  # nodes fill in all of `ComposeSetup`
    EXTENDED_LEASES = 18  # a volume's write lease may last longer than 10 s
    HOST_PATHS = 18  # nodes report the server's paths that became volumes
    MIRRORS = 18  # nodes mount a server's read-only directory
    RETURN_PATH = 18  # nodes keep a forwarded client's address
    KEPT_CONTAINERS = 19  # a task starts its stopped container again
    LIVE_COPY = 19  # a volume is copied into the pool while its services run
    PORTABLE_FILES = 20  # litter and the modes of a file system without any change no task or file
    COMPOSE_NAMES = (
        20  # containers get Compose's names; nodes install its plugin, and guard imports
    )
    MAIN_PROCESS = 20  # nodes signal a container, and list its processes
    NO_START = 20  # schedulers accept services that are deployed as stopped
    CLOSED_ROUTES = 20  # proxies apply a route's `allow` and `forward_auth`
