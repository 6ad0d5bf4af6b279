"""Tokens, users, CAs and keys are shown as tables and with stable JSON keys."""

from __future__ import annotations

from typing import Any

import pytest

from dray.cli.views.access import TokensView, UsersView, WhoamiView, describe_permissions
from dray.cli.views.ca_status import AuthorityView
from dray.cli.views.secrets import SecretsKeysView
from dray.views import (
    ClusterAuthority,
    GetAuthorityResponse,
    GetSecretsKeysResponse,
    JoinToken,
    Quota,
    Role,
    SecretsKey,
    TokenKind,
    User,
)

GIB = 1024**3
NOW_S = 1_700_000_000.0


def _plain(view: Any) -> list[dict[str, object]]:
    found = view.to_json()
    assert isinstance(found, list)
    return found


def test_the_token_list_shows_remaining_uses_but_no_secrets() -> None:
    """Their secrets are nowhere; what is left of them is."""
    worker = JoinToken("a1", TokenKind.WORKER, "", NOW_S, NOW_S + 3_600.0, None, "root")
    person = JoinToken("b2", TokenKind.USER, "eve", NOW_S, NOW_S + 120.0, 1, "root")
    view = TokensView([worker, person], NOW_S)
    assert view.table().rows == (
        ("a1", "worker", "any", "1 h", "root"),
        ("b2", "user eve", "1", "2 min", "root"),
    )
    assert _plain(view)[1] == {
        "id": "b2",
        "kind": "user",
        "user": "eve",
        "uses_left": 1,
        "created": "2023-11-14T22:13:20.000Z",
        "expires": "2023-11-14T22:15:20.000Z",
        "created_by": "root",
    }


def test_user_views_show_role_projects_and_quota() -> None:
    """A role is explained; the names of the plain form are what scripts rely on."""
    quota = Quota(7_500, 16 * GIB)
    dan = User("dan", Role.DEPLOYER, ("shop*", "bank"), NOW_S - 60.0, quota=quota)
    view = UsersView([dan], NOW_S)
    assert view.table().rows == (("dan", "deployer", "shop*, bank", "7.5 CPUs, 16GiB", "1 min"),)
    assert _plain(view) == [
        {
            "name": "dan",
            "role": "deployer",
            "projects": ["shop*", "bank"],
            "quota": {"cpu_millis": 7_500, "memory_bytes": 16 * GIB, "replicas": None},
            "allowed": [],
            "default_limits": None,
            "max_limits": None,
            "created": "2023-11-14T22:12:20.000Z",
        }
    ]
    own = WhoamiView(dan, "c1", "prod", NOW_S)
    assert own.table().rows[0][2] == (
        "change the projects shop*, bank with at most 7.5 CPUs, 16GiB in all and look at the others"
    )
    assert own.to_json() == {
        "user": "dan",
        "role": "deployer",
        "projects": ["shop*", "bank"],
        "quota": {"cpu_millis": 7_500, "memory_bytes": 16 * GIB, "replicas": None},
        "allowed": [],
        "default_limits": None,
        "max_limits": None,
        "cluster": "c1",
        "context": "prod",
        "certificate_ends": "2023-11-14T22:13:20.000Z",
    }


@pytest.mark.parametrize("role", list(Role))
def test_every_role_has_a_permission_description_that_starts_with_a_verb(role: Role) -> None:
    """In words that end "you may …"."""
    assert describe_permissions(User("dan", role)).split()[0] in {
        "do",
        "change",
        "look",
        "manage",
        "see",
    }


def test_the_ca_list_shows_the_signer_and_users_of_older_cas() -> None:
    """Which one signs, and whoever would be cut off without the older ones."""
    newest = ClusterAuthority("c3", NOW_S - 5.0)
    signing = ClusterAuthority("b2", NOW_S - 120.0, is_signing=True)
    oldest = ClusterAuthority("a1", NOW_S - 7_200.0)
    reply = GetAuthorityResponse(
        authorities=(newest, signing, oldest),
        nodes=("n1", "n2"),
        users=("eve",),
        tokens=("t1",),
        managers=("192.0.2.1:7400",),
    )
    view = AuthorityView(reply, NOW_S)
    assert view.table().rows == (
        ("CA c3", "signs in a moment, trusted for 5 s"),
        ("CA b2", "signs, trusted for 2 min"),
        ("CA a1", "no longer signs, trusted for 2 h"),
        ("nodes to renew", "n1, n2"),
        ("users to renew", "eve"),
        ("tokens of an older CA", "1 token, which would become invalid with the older ones"),
        ("etcd members to renew", "192.0.2.1:7400"),
    )
    assert view.to_json() == {
        "authorities": [
            {"id": "c3", "since": "2023-11-14T22:13:15.000Z", "signing": False},
            {"id": "b2", "since": "2023-11-14T22:11:20.000Z", "signing": True},
            {"id": "a1", "since": "2023-11-14T20:13:20.000Z", "signing": False},
        ],
        "nodes": ["n1", "n2"],
        "users": ["eve"],
        "tokens": ["t1"],
        "managers": ["192.0.2.1:7400"],
    }


def test_the_key_list_shows_the_encrypting_key_and_rotation_state() -> None:
    """Which one seals, and what a replacement still waits for."""
    keys = (SecretsKey(0xAB, NOW_S - 60.0), SecretsKey(0xCDEF0123, is_sealing=True))
    reply = GetSecretsKeysResponse(keys=keys, left=3, schedulers=("10.0.0.1:7400",))
    view = SecretsKeysView(reply, NOW_S)
    assert view.table().rows == (
        ("key 000000ab", "decrypts; created 1 min ago"),
        ("key cdef0123", "encrypts and decrypts; the first key"),
        ("values to encrypt again", "3"),
        ("schedulers without the newest key", "10.0.0.1:7400"),
    )
    assert view.to_json() == {
        "keys": [
            {"id": "000000ab", "created": "2023-11-14T22:12:20.000Z", "sealing": False},
            {"id": "cdef0123", "created": None, "sealing": True},
        ],
        "left": 3,
        "schedulers": ["10.0.0.1:7400"],
    }
