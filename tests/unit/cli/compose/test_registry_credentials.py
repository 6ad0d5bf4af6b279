"""Credentials are found where `docker login` leaves them, and given for the right registry."""

from __future__ import annotations

import base64
import json
import re
from pathlib import Path
from typing import Any

import pytest

from dray.access.registry_logins import read_registry_credentials
from dray.errors import FailedPrecondition
from dray.images import names_registry, registry_of

AUTH = {"auth": "dTpw"}


def _found(folder: Path, config: Any, *registries: str) -> dict[str, Any]:
    (folder / "config.json").write_text(json.dumps(config))
    given = read_registry_credentials(registries, {"DOCKER_CONFIG": str(folder)})
    return {registry: json.loads(entry) for registry, entry in given.items()}


@pytest.mark.parametrize(
    ("reference", "registry"),
    [
        ("nginx", "docker.io"),
        ("team/app:1", "docker.io"),
        ("registry.example:5000/team/app@sha256:00", "registry.example:5000"),
        ("localhost/app", "localhost"),
        ("ghcr.example/app", "ghcr.example"),
        ("index.docker.io/team/app", "docker.io"),
        ("HOST/app", "HOST"),
    ],
)
def test_the_registry_is_parsed_from_an_image_reference(reference: str, registry: str) -> None:
    """A first part with a dot or a port is a host; all else is Docker's own registry."""
    assert registry_of(reference) == registry
    assert names_registry(reference) == (
        reference.partition("/")[0] in {registry, "index.docker.io"}
    )


def test_logins_are_looked_up_by_registry_host_including_docker_hub(tmp_path: Path) -> None:
    """Docker's own registry has a key of its own; what nobody logged in to is not given."""
    config = {"auths": {"https://index.docker.io/v1/": AUTH, "registry.example:5000": AUTH}}
    found = _found(tmp_path, config, "docker.io", "registry.example:5000", "other.example")
    assert found == {"docker.io": AUTH, "registry.example:5000": AUTH}


def test_a_missing_docker_config_gives_no_credentials(tmp_path: Path) -> None:
    """A machine where nobody logged in."""
    assert read_registry_credentials(["docker.io"], {"HOME": str(tmp_path)}) == {}


def test_a_malformed_docker_config_raises_an_error_that_names_the_file(tmp_path: Path) -> None:
    """The message says which file."""
    (tmp_path / "config.json").write_text("{")
    with pytest.raises(FailedPrecondition, match=r"config\.json cannot be read"):
        read_registry_credentials(["docker.io"], {"DOCKER_CONFIG": str(tmp_path)})


def test_credentials_are_read_from_a_credential_helper(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """What it gives becomes an entry of the form that nodes take; no entry gives nothing."""
    program = tmp_path / "docker-credential-mine"
    program.write_text(
        '#!/bin/sh\nread -r server\n[ "$server" = registry.example ] || exit 1\n'
        'echo \'{"ServerURL": "registry.example", "Username": "u", "Secret": "p"}\'\n'
    )
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    config = {"credsStore": "mine"}
    assert _found(tmp_path, config, "registry.example", "other.example") == {
        "registry.example": AUTH
    }


def _auth(name: str, password: str) -> str:
    return base64.b64encode(f"{name}:{password}".encode()).decode()


AZURE = {"auth": _auth("0000", ""), "identitytoken": "refresh"}


@pytest.mark.parametrize(
    ("entry", "expected"),
    [
        (AZURE, AZURE),
        ({"auth": "", "identitytoken": "refresh"}, {"identitytoken": "refresh"}),
        ({"registrytoken": "bearer", "email": "u@example.test"}, {"registrytoken": "bearer"}),
        ({"username": "u", "password": "p"}, AUTH),
        ({"auth": "dT\npw\n"}, AUTH),
        ({"auth": ""}, None),
        ({"email": "u@example.test"}, None),
        ({}, None),
    ],
    ids=["az acr login", "token", "bearer", "old", "folded", "empty", "no login", "nothing"],
)
def test_tokens_are_kept_and_empty_logins_are_dropped(
    tmp_path: Path, entry: dict[str, str], expected: dict[str, str] | None
) -> None:
    """Tokens are kept beside a name; what logs in to nothing is no entry."""
    found = _found(tmp_path, {"auths": {"registry.example": entry}}, "registry.example")
    assert found.get("registry.example") == expected


def test_legacy_url_keys_match_their_registry_host(tmp_path: Path) -> None:
    """What older releases of Docker wrote still counts, behind an entry of the host's own."""
    config = {"auths": {"https://registry.example:5000/v1/": AUTH, "http://other.example": AUTH}}
    found = _found(tmp_path, config, "registry.example:5000", "other.example", "registry.example")
    assert found == {"registry.example:5000": AUTH, "other.example": AUTH}


def test_a_broken_login_entry_raises_only_when_its_registry_is_requested(tmp_path: Path) -> None:
    """A broken entry is named when it is needed; an empty file is none."""
    config = {"auths": {"broken.example": {"auth": "%"}, "registry.example": AUTH}}
    assert _found(tmp_path, config, "registry.example") == {"registry.example": AUTH}
    with pytest.raises(FailedPrecondition, match=r"config\.json .* for broken\.example"):
        _found(tmp_path, config, "broken.example")
    (tmp_path / "config.json").write_text("\n")
    assert read_registry_credentials(["registry.example"], {"DOCKER_CONFIG": str(tmp_path)}) == {}


@pytest.mark.parametrize(
    ("variable", "expected", "told"),
    [
        ({"auths": {"registry.example": {"auth": _auth("ci", "token")}}}, _auth("ci", "token"), ""),
        ({"auths": {"other.example": {"auth": _auth("ci", "token")}}}, "dTpw", ""),
        ({"auths": {"registry.example": {"auth": "%"}}}, "dTpw", "`auth` is not a base64"),
        ("secret", "dTpw", "auths is not an object"),
    ],
    ids=["first", "of another", "broken", "no object"],
)
def test_docker_auth_config_overrides_the_file(
    tmp_path: Path, variable: Any, expected: str, told: str
) -> None:
    """Pipelines bring their logins in DOCKER_AUTH_CONFIG. A broken one is told, never shown."""
    (tmp_path / "config.json").write_text(json.dumps({"auths": {"registry.example": AUTH}}))
    environment = {"DOCKER_CONFIG": str(tmp_path), "DOCKER_AUTH_CONFIG": json.dumps(variable)}
    warnings: list[str] = []
    found = read_registry_credentials(["registry.example"], environment, warnings.append)
    assert json.loads(found["registry.example"]) == {"auth": expected}
    assert told in "".join(warnings)
    assert bool(told) is bool(warnings)
    assert "secret" not in "".join(warnings)


def test_a_per_registry_helper_overrides_the_default_helper(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One registry's helper counts before that of all; one without a name means the file."""
    for helper, answer in (
        ("all", '{"Username": "<token>", "Secret": "refresh"}'),
        ("one", '{"Username": "u", "Secret": "p"}'),
    ):
        program = tmp_path / f"docker-credential-{helper}"
        program.write_text(f"#!/bin/sh\necho '{answer}'\n")
        program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    config = {
        "credsStore": "all",
        "credHelpers": {"one.example": "one", "file.example": ""},
        "auths": {"file.example": {"auth": _auth("file", "p")}, "one.example": {}},
    }
    assert _found(tmp_path, config, "docker.io", "one.example", "file.example") == {
        "docker.io": {"identitytoken": "refresh"},
        "one.example": AUTH,
        "file.example": {"auth": _auth("file", "p")},
    }


@pytest.mark.parametrize(
    ("said", "warnings"),
    [
        ("credentials not found in native keychain", 0),
        ("the keychain is locked", 1),
    ],
)
def test_a_failing_credential_helper_is_only_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, said: str, warnings: int
) -> None:
    """Public images need no login, so it stops nobody; that there is none is no news."""
    program = tmp_path / "docker-credential-mine"
    program.write_text(f"#!/bin/sh\necho '{said}'\nexit 1\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    (tmp_path / "config.json").write_text('{"credsStore": "mine"}')
    told: list[str] = []
    assert (
        read_registry_credentials(["docker.io"], {"DOCKER_CONFIG": str(tmp_path)}, told.append)
        == {}
    )
    assert len(told) == warnings
    assert all(said in text for text in told)


@pytest.mark.parametrize(
    ("script", "message"),
    [
        ("exec sleep 60", "cannot run docker-credential-mine: .* timed out"),
        ("echo '[]'", "did not return credentials in Docker's format"),
        (None, "cannot run docker-credential-mine: .*No such file"),
    ],
    ids=["hangs", "other output", "missing"],
)
def test_a_hanging_missing_or_malformed_helper_warns_once_or_raises_on_a_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str | None, message: str
) -> None:
    """A helper that waits for a keychain's password does not hang it, and is asked only once."""
    if script is not None:
        program = tmp_path / "docker-credential-mine"
        program.write_text(f"#!/bin/sh\n{script}\n")
        program.chmod(0o755)
    if "timed out" in message:
        monkeypatch.setattr("dray.access.credential_helper.HELPER_TIMEOUT_S", 0.05)
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    with pytest.raises(FailedPrecondition, match=message):
        _found(tmp_path, {"credsStore": "mine"}, "registry.example")  # on a node
    warnings: list[str] = []
    environment = {"DOCKER_CONFIG": str(tmp_path)}
    assert (
        read_registry_credentials(["docker.io", "registry.example"], environment, warnings.append)
        == {}
    )
    (warning,) = warnings
    assert re.search(message, warning)


def test_the_index_docker_io_entry_wins_over_a_docker_io_entry(tmp_path: Path) -> None:
    """Other tools leave entries under `docker.io`, which `docker login` does not renew."""
    config = {
        "auths": {"docker.io": {"auth": _auth("old", "p")}, "https://index.docker.io/v1/": AUTH}
    }
    assert _found(tmp_path, config, "docker.io") == {"docker.io": AUTH}
