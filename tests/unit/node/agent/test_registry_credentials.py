"""Credentials in entries of Docker's `auths`."""

from __future__ import annotations

import json

import pytest

from dray.node.runtime.core.images import parse_credentials
from dray.node.runtime.interface import Refused, RegistryCredentials


@pytest.mark.parametrize(
    ("entry", "expected"),
    [
        ({"auth": "dTpw"}, RegistryCredentials("u", "p")),
        ({"username": "u", "password": "p"}, RegistryCredentials("u", "p")),
        ({"auth": "dTo=", "identitytoken": "t"}, RegistryCredentials("u", "", "t")),
        ({"identitytoken": "t"}, RegistryCredentials("", "", "t")),
        ({"registrytoken": "t"}, RegistryCredentials("", "", "", "t")),
    ],
)
def test_an_auth_entry_is_parsed_and_its_secret_hidden(
    entry: dict[str, str], expected: RegistryCredentials
) -> None:
    """`az acr login` leaves a name without a password, and a token."""
    found = parse_credentials(json.dumps(entry).encode(), "registry.example")
    assert found == expected
    assert "t'" not in repr(found)


@pytest.mark.parametrize("content", [b"{", b"{}", b"[]", b'{"auth": "%"}'])
def test_a_malformed_auth_entry_is_refused(content: bytes) -> None:
    """The message names the registry."""
    found = parse_credentials(content, "registry.example")
    assert isinstance(found, Refused)
    assert "registry.example" in found.message
