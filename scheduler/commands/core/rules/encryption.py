"""Refuses networks and nodes that do not fit the cluster's encryption."""

from __future__ import annotations

from collections.abc import Iterable

from dray.errors import FailedPrecondition, InvalidRequest
from dray.model import NO_KEY, ClusterRecord, NetworkEncryption, NetworkSpec
from dray.scheduler.nodes.core.encryption import requires_encryption

__all__ = ["check_encrypted_networks", "check_plain_node_allowed"]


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


def check_plain_node_allowed(cluster: ClusterRecord) -> None:
    """Refuse a host that cannot encrypt, if the cluster's nodes do.

    Raises:
        FailedPrecondition: With "cannot_encrypt" in `context["field"]`.
    """
    if cluster.encryption is not None and cluster.encryption.sending_key_number != NO_KEY:
        raise FailedPrecondition(
            "this cluster encrypts the traffic between its nodes, and this host cannot",
            context={"field": "cannot_encrypt"},
        )
