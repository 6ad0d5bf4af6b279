"""The example `sso` signs a user in with oauth2-proxy and Chromium, also after a failover."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest
from playwright.sync_api import expect

from tests.conventions.tree import TOP
from tests.e2e.secure_cluster import joined_cluster_on
from tests.lab import upstream
from tests.lab.images import WEB, Image, program_files
from tests.upstream.closed_site import enable_proxies
from tests.upstream.web.browser import TIMEOUT_MS
from tests.upstream.web.oidc_provider import CLIENT_SECRET, openid_provider
from tests.upstream.web.shared_dashboard_cluster import SIBLING, chromium_with_names

PAGE = f"https://{SIBLING}/cgi-bin/user?tab=1"
SHOW_USER = """#!/bin/sh
printf 'Content-Type: text/plain\\r\\n\\r\\nuser=%s' "$HTTP_X_AUTH_REQUEST_EMAIL"
"""
APP = replace(WEB, reference="dray-test/app:1", files={**WEB.files, "/www/cgi-bin/user": SHOW_USER})


def deploy_example(cluster, directory, issuer, auth_image):
    """Deploy it with local images, and with one oauth2-proxy that is not on the first node."""
    auth = {
        "environment": {"OAUTH2_PROXY_PROVIDER_CA_FILES": "/ca"},
        "configs": ["ca"],
        "deploy": {"replicas": 1, "placement": {"constraints": ["node.hostname != host1"]}},
    }
    app = {
        "image": APP.reference,
        "deploy": {"placement": {"constraints": ["node.hostname == host1"]}},
    }
    configs = {"ca": {"file": str(directory / "ca.pem")}}
    override, variables = directory / "override.yaml", directory / "sso.env"
    override.write_text(json.dumps({"services": {"app": app, "auth": auth}, "configs": configs}))
    variables.write_text(
        f"OAUTH2_PROXY_IMAGE={auth_image.reference}\n"
        f"DOMAIN={SIBLING}\nISSUER={issuer}\nCLIENT_ID=dray\n"
        f"CLIENT_SECRET='{CLIENT_SECRET}'\nCOOKIE_SECRET={'0f' * 16}\n"
    )
    files = ("-f", str(TOP / "examples/sso/compose.yaml"), "-f", str(override))
    cluster.dray("up", *files, "--env-file", str(variables))


def sign_in(browser, account):
    """Return a page that has come back from the provider; it also forges the identity header."""
    forged = dict.fromkeys(("X-Auth-Request-Email", "X_Auth_Request_Email"), "root@example.com")
    page = browser.new_page(ignore_https_errors=True, extra_http_headers=forged)
    page.set_default_timeout(TIMEOUT_MS)
    page.goto(PAGE)
    page.locator("[name=login]").fill(account)
    page.locator("[name=password]").fill("any")
    page.get_by_role("button", name="Sign-in").click()
    page.get_by_role("button", name="Continue").click()
    expect(page.locator("body")).to_have_text(f"user={account}@example.com")
    assert page.url == PAGE
    return page


@pytest.mark.timeout(900)
def test_a_user_signs_in_before_and_after_a_failover(lab_factory, tmp_path):
    """While oauth2-proxy is stopped, even a user with a session is refused."""
    files = program_files(str(upstream.build("oauth2-proxy-7.15") / "oauth2-proxy"))
    auth_image = Image("dray-test/oauth2-proxy:1", files, {"Entrypoint": ["oauth2-proxy"]})
    lab, directory = lab_factory(3, images=(APP, auth_image)), tmp_path / "provider"
    with (
        joined_cluster_on(lab, 1) as cluster,
        openid_provider(cluster, directory, f"https://{SIBLING}/oauth2/callback") as provider,
        chromium_with_names(lab, tmp_path) as browser,
    ):
        enable_proxies(cluster, "caddy")
        deploy_example(cluster, directory, provider.issuer, auth_image)
        page = sign_in(browser, "ann")
        assert page.goto(f"https://{SIBLING}/admin").status == 403  # not from the office

        (task,) = cluster.tasks("sso", "auth")
        next(host for host in lab.hosts if host.name == task["node"]).power_off()
        cluster.wait(lambda: page.goto(PAGE).status == 200, "oauth2-proxy is back", deadline_s=300)
        expect(page.locator("body")).to_have_text("user=ann@example.com")
        sign_in(browser, "bob")
        assert [item["node"] for item in cluster.tasks("sso", "auth")] != [task["node"]]

        cluster.dray("node", "rm", task["node"], "--force")  # or `stop` cannot confirm its result
        cluster.dray("stop", "sso/auth")
        assert page.goto(PAGE).status == 503
        assert "forward_auth cannot ask sso/auth" in "".join(cluster.try_dray("status")[1:])
