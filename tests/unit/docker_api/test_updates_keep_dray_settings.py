"""An update through Docker's API keeps settings that the API cannot express."""

from __future__ import annotations

from dataclasses import replace

from dray.docker_api.core.service_requests import _merge_changes
from dray.model import PublishedPort


def test_adding_a_port_keeps_an_existing_ports_host_ip() -> None:
    """It would be public otherwise."""
    local = PublishedPort(9000, 9000, host_ip="127.0.0.1")
    told, new = replace(local, host_ip=""), PublishedPort(443, 443)
    for stored, shown in (((local,), (told,)), ((local, new), (told, new))):
        assert _merge_changes(stored, shown, (new, told)) == (new, local)
