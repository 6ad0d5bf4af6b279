"""Refuses networks that require encryption in a cluster that does not encrypt."""

from __future__ import annotations

from collections.abc import Iterable

from dray.errors import InvalidRequest
from dray.model import ClusterRecord, NetworkEncryption, NetworkSpec
from dray.scheduler.nodes.core.encryption import requires_encryption

__all__ = ["check_encrypted_networks"]


def check_encrypted_networks(cluster: ClusterRecord, networks: Iterable[NetworkSpec]) -> None:
    """Refuse the first network whose traffic would be plain text against its file.

    Raises:
        InvalidRequest: With the path of the option in `context["field"]`.
    """
    state = cluster.encryption or NetworkEncryption()
    if state.is_enforced and not state.accepted_plain_zones:
        return
    where = f" inside {', '.join(state.accepted_plain_zones)}" if state.is_enforced else ""
    for network in filter(requires_encryption, networks):
        field = f"networks.{network.key}.driver_opts.encrypted"
        raise InvalidRequest(
            f"{field} requires encryption, and this cluster does not encrypt traffic{where}",
            hint="an operator can switch it on: `dray network encrypt`",
            context={"field": field},
        )
