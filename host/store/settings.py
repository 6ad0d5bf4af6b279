"""Generates etcd's configuration file, URLs and command line.

Only options that etcd 3.4 to 3.6 all have are used. The election timeout is etcd's default:
schedulers count on a new etcd leader after 1 to 2 s.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

import yaml

from dray.addresses import HostPort, is_ip, parse_service_url
from dray.cluster.ports import PEER_PORT, STORE_PORT
from dray.errors import InvalidRequest
from dray.host.layout import HostLayout
from dray.host.store.program import find_etcd_command, read_recorded_etcd_minor

LOOPBACK: Final = "127.0.0.1"
BACKEND_QUOTA_BYTES: Final = 2 * 1024**3
_FILE_HEADER: Final = "# Settings of etcd. dray writes this file; etcd reads it when it starts.\n"


def client_url(address: str) -> str:
    """Return the client URL of a host's etcd."""
    return f"https://{HostPort(address, STORE_PORT)}"


def peer_url(address: str) -> str:
    """Return the peer URL of a host's etcd."""
    return f"https://{HostPort(address, PEER_PORT)}"


def render_etcd_settings(
    layout: HostLayout, name: str, address: str, initial_cluster: str = ""
) -> str:
    """Return the text of `HostLayout.etcd_settings_file`.

    Args:
        name: The host's etcd member name.
        initial_cluster: What `add_etcd_learner` returned; empty: it is the first of a new cluster.
            Once there are data etcd takes the members from them.
    """
    options = build_etcd_options(layout, name, address, initial_cluster)
    return _FILE_HEADER + yaml.safe_dump(options, sort_keys=False)


def build_etcd_options(
    layout: HostLayout, name: str, address: str, initial_cluster: str = ""
) -> dict[str, Any]:
    """Return etcd's options by name; the arguments are those of `render_etcd_settings`."""
    assert is_ip(address), f"etcd listens on IP addresses only, not on {address!r}"
    assert name, "a server without a name"
    assert not set(name) & set(",="), f"{name!r} cannot be the name of an etcd server"
    identity = layout.etcd_tls_files
    security = {
        "cert-file": str(identity.cert),
        "key-file": str(identity.key),
        "trusted-ca-file": str(identity.ca),
        "client-cert-auth": True,
    }
    client, peer = client_url(address), peer_url(address)
    local = client_url(LOOPBACK)
    return {
        "name": name,
        "data-dir": str(layout.etcd_data_directory),
        "listen-client-urls": client if address == LOOPBACK else f"{client},{local}",
        "advertise-client-urls": client,
        "listen-peer-urls": peer,
        "initial-advertise-peer-urls": peer,
        "initial-cluster": initial_cluster or f"{name}={peer}",
        "initial-cluster-state": "existing" if initial_cluster else "new",
        "client-transport-security": security,
        "peer-transport-security": dict(security),
        "strict-reconfig-check": True,  # reject membership changes that lose quorum
        "pre-vote": True,  # a server that comes back does not depose the leader
        "quota-backend-bytes": BACKEND_QUOTA_BYTES,
        "auto-compaction-retention": "0",  # schedulers compact
        "heartbeat-interval": 200,  # ms; half as often as by default: a third less work at rest
        "election-timeout": 1_000,  # ms, as by default: at least five heartbeats
        "snapshot-count": 10_000,  # changes in memory; 100,000 by default before etcd 3.6
        "logger": "zap",
        "log-level": "warn",
        "log-outputs": ["stderr"],
    }


def read_member_name_and_address(layout: HostLayout) -> tuple[str, str]:
    """Return the member name and address in the local etcd's settings; empty without any."""
    try:
        options = yaml.safe_load(layout.etcd_settings_file.read_bytes())
        url = parse_service_url(options["initial-advertise-peer-urls"])
        return str(options["name"]), url.address.host
    except OSError, yaml.YAMLError, KeyError, TypeError, AttributeError, InvalidRequest:
        # This host has no managed etcd, or its settings are damaged.
        return "", ""


def build_etcd_command(layout: HostLayout, settings: Path) -> tuple[str, ...]:
    """Return the command that starts a host's etcd with a configuration file. Blocks.

    Raises:
        FailedPrecondition: The etcd that its data needs is not installed.
    """
    return (*find_etcd_command(read_recorded_etcd_minor(layout)), "--config-file", str(settings))
