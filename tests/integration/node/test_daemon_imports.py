"""An idle daemon does not import rarely needed modules."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

ON_REQUEST = {"docker", "prometheus_client", "grpc_reflection.v1alpha"}
UNUSED = {"rich", "pygments"}  # structlog would load them


@pytest.mark.parametrize(
    ("server", "without"),
    [
        ("dray.node.server", {"cryptography.x509", "numpy"}),  # a certificate is read once
        # Only the leader plans, and a worker process calls DNS providers.
        ("dray.scheduler.server", {"numpy", "botocore", "hcloud", "dns"}),
        ("dray.node.dns.child", {"cryptography", "google.protobuf", "grpc", "psutil"}),
    ],
)
def test_an_idle_daemon_imports_no_heavy_optional_modules(server: str, without: set[str]) -> None:
    """Each of them takes 1 to 15 MB."""
    code = f"import json, sys, {server}\n"
    code += "from dray.daemon.log import configure_logging\nconfigure_logging()\n"
    code += "print(json.dumps(sorted(sys.modules)))"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert not {*json.loads(done.stdout)} & {*without, *ON_REQUEST, *UNUSED}
