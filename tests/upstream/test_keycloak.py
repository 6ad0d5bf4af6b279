"""Single sign-on logs in through a real Keycloak, configured as the dashboard's guide describes."""

import asyncio
import html
import json
import re
import secrets
import shutil
from urllib.parse import parse_qsl, urlsplit

import pytest
import requests

from benchmarks.applications.catalog.keycloak import DISTRIBUTION, QUICK_JVM
from dray.views import Role, User, WebMapping, WebProvider
from tests.contract.client.in_process_dashboard import HOST, serve_dashboard
from tests.lab.process import spawn
from tests.lab.wait import wait_for
from tests.support.certificates import Authority

pytestmark = pytest.mark.timeout(1800)  # the first run downloads Keycloak

START_TIMEOUT_S = 900
REQUEST_TIMEOUT_S = 120
PASSWORD = "example-password"
CLIENT_SECRET = "a+b/c=%41 d"  # HTTP Basic authentication must encode these characters
GROUP_MAPPER = {
    "name": "groups",
    "protocol": "openid-connect",
    "protocolMapper": "oidc-group-membership-mapper",
    "config": {"claim.name": "groups", "full.path": "true", "id.token.claim": "true"},
}
ACCOUNTS = {"ann": {"emailVerified": True}, "bob": {"groups": ["/sre"]}, "eve": {}}
REALM = {
    "realm": "acme",
    "enabled": True,
    "groups": [{"name": "sre"}],
    "clients": [
        {
            "clientId": "dray",
            "secret": CLIENT_SECRET,
            "redirectUris": [f"https://{HOST}/login"],
            "attributes": {"pkce.code.challenge.method": "S256"},
            "protocolMappers": [GROUP_MAPPER],
            # The realm also advertises `profile`, and refuses it to this client.
            "defaultClientScopes": ["basic", "email"],
            "optionalClientScopes": [],
        }
    ],
    "users": [
        {
            "username": name,
            "firstName": name,
            "lastName": "Example",
            "email": f"{name}@example.com",
            "enabled": True,
            "credentials": [{"type": "password", "value": PASSWORD}],
            **settings,
        }
        for name, settings in ACCOUNTS.items()
    ],
}


@pytest.fixture
def keycloak(tmp_path):
    """Run Keycloak on the loopback interface, and yield it as a provider, with its CA's path."""
    home, log = tmp_path / "keycloak", tmp_path / "keycloak.log"
    shutil.copytree(DISTRIBUTION.fetch(), home)
    (home / "data/import").mkdir(parents=True)
    (home / "data/import/acme.json").write_text(json.dumps(REALM))
    tls = Authority(tmp_path).issue("keycloak")
    command = [
        *(home / "bin/kc.sh", "start", "--import-realm", "--db=dev-mem", "--cache=local"),
        *("--hostname-strict=false", "--http-host=127.0.0.1", "--https-port=0"),
        *(f"--https-certificate-file={tls.cert}", f"--https-certificate-key-file={tls.key}"),
    ]
    with log.open("wb") as output:
        process = spawn(command, stdout=output, stderr=output, environment=QUICK_JVM)

    def find_url():
        assert process.is_running, log.read_text()
        return re.search(r"Listening on: (https://[\d.]+:\d+)", log.read_text())

    try:
        url = wait_for(find_url, "Keycloak listens", deadline_s=START_TIMEOUT_S)[1]
        issuer = f"{url}/realms/acme"
        # The first request loads classes, which takes long on a busy machine.
        with open_browser(tls.ca) as browser:
            browser.get(f"{issuer}/.well-known/openid-configuration", timeout=REQUEST_TIMEOUT_S)
        yield WebProvider(issuer, "dray", tls.ca.read_bytes()), tls.ca
    finally:
        process.end()


def open_browser(ca_path):
    """Return a session without cookies that trusts Keycloak's CA."""
    browser = requests.Session()
    browser.trust_env, browser.verify = False, str(ca_path)
    return browser


def submit_login_form(url, ca_path, account):
    """Log in on Keycloak's page, and return the query with which it redirects to dray."""
    options = {"allow_redirects": False, "timeout": REQUEST_TIMEOUT_S}
    with open_browser(ca_path) as browser:
        page = browser.get(url, **options)
        assert page.status_code == 200, page.headers
        action = html.unescape(re.search(r'action="([^"]+)"', page.text)[1])
        response = browser.post(action, {"username": account, "password": PASSWORD}, **options)
    assert response.headers["Location"].startswith(f"https://{HOST}/login?")
    return dict(parse_qsl(urlsplit(response.headers["Location"]).query))


async def test_verified_addresses_and_groups_log_in_and_others_do_not(keycloak):
    """Ann's address is verified, Bob is in a group, and Eve's mapped address is unverified."""
    provider, ca_path = keycloak
    async with serve_dashboard() as (root, server):
        for name in ("ann", "oncall"):
            await root.set_user(User(name, Role.VIEWER))
        await root.update_web(
            provider=provider,
            client_secret=CLIENT_SECRET,
            mappings=[
                WebMapping(email="ann@example.com", user="ann"),
                WebMapping(email="eve@example.com", user="ann"),
                WebMapping(group="/sre", user="oncall"),
            ],
        )
        for account, user in (("ann", "ann"), ("bob", "oncall"), ("eve", None)):
            secret = secrets.token_hex(32)
            url = (await server.post_login(secret=secret)).text
            query = await asyncio.to_thread(submit_login_form, url, ca_path, account)
            form = {"code": query["code"], "state": query["state"], "secret": secret}
            reply = await server.post_login(**form)
            assert reply.status == (200 if user else 403), (account, reply.text)
            if user:
                assert await server.is_valid(reply.text)
                assert (await root.get_web()).sessions[0].user == user
            assert (await server.post_login(**form)).status != 200, "the code worked twice"
