"""A session of the dashboard ends as soon as anything that admitted it no longer holds."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.access.identity import Identity, IdentityKind
from dray.cluster.web import hash_secret
from dray.errors import PermissionDenied
from dray.scheduler.access.core.permissions import Caller, Right, Rule, authorize
from dray.scheduler.access.core.web_sessions import authenticate_web_session
from dray.scheduler.store.core.web_records import WebMappingRecord, WebRecord, WebSessionRecord
from dray.views import Role, User, WebMapping, WebProvider, WebSession
from tests.support.builders import a_snapshot

ANN, ROOT = User("ann", Role.VIEWER), User("root", Role.ADMIN)
MAPPING = WebMapping(group="staff", user="ann")
WEB = WebRecord(
    "dray.test", key_id="k1", provider=WebProvider("issuer"), mappings=(WebMappingRecord(MAPPING),)
)
OWN_LINK = WebSessionRecord(WebSession("s1", "ann", expires_unix_s=100.0), "k1", linked_by="ann")
ADMINS_LINK = replace(OWN_LINK, linked_by="root")
SINGLE_SIGN_ON = replace(OWN_LINK, linked_by="", issuer="issuer", mapping=MAPPING)


def authenticate(record=OWN_LINK, web=WEB, users=(ANN, ROOT), token="secret", now_s=50.0):
    """Return the caller of a request with a session's token."""
    snapshot = replace(
        a_snapshot(),
        web=web,
        users={user.name: user for user in users},
        web_sessions={hash_secret("secret"): record},
    )
    return authenticate_web_session(snapshot, token, now_s)


@pytest.mark.parametrize("record", [OWN_LINK, ADMINS_LINK, SINGLE_SIGN_ON])
def test_a_session_acts_as_its_user(record):
    """However it has begun."""
    assert authenticate(record).user == ANN


ENDS = {
    "expired": {"now_s": 100.0},
    "a link is no session": {"record": replace(OWN_LINK, is_link=True)},
    "dashboard disabled": {"web": replace(WEB, host="")},
    "dashboard has a new key": {"web": replace(WEB, key_id="k2")},
    "user removed": {"users": [ROOT]},
    "user created again": {"users": [replace(ANN, created_unix_s=1.0)]},
    "logins revoked": {"users": [replace(ANN, valid_from_unix_s=1.0)]},
    "admin removed": {"record": ADMINS_LINK, "users": [ANN]},
    "admin demoted": {"record": ADMINS_LINK, "users": [ANN, replace(ROOT, role=Role.OPERATOR)]},
    "other provider": {"record": SINGLE_SIGN_ON, "web": replace(WEB, provider=WebProvider("new"))},
    "mapping removed": {"record": SINGLE_SIGN_ON, "web": replace(WEB, mappings=())},
}


@pytest.mark.parametrize("end", ENDS)
def test_an_ended_session_is_refused_in_its_users_name(end):
    """The audit log gets that name."""
    with pytest.raises(PermissionDenied) as refusal:
        authenticate(**ENDS[end])
    assert refusal.value.context["caller"] == "ann"


def test_an_unknown_token_is_refused():
    """It names no user."""
    with pytest.raises(PermissionDenied) as refusal:
        authenticate(token="guessed")
    assert not refusal.value.context


@pytest.mark.parametrize(
    ("login", "holder"), [("web_session", "the dashboard"), ("deploy_key", "a deploy key")]
)
def test_a_temporary_login_of_an_admin_cannot_grant_access(login, holder):
    """That access would outlive the login."""
    caller = Caller(Identity(IdentityKind.USER, "root"), ROOT, key_login={login: "1"})
    with pytest.raises(PermissionDenied, match=f"{holder} may not"):
        authorize(caller, Right.ADMINISTER, Rule.NONE, "")
