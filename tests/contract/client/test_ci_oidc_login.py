"""CI jobs log in with the tokens of a local OIDC issuer, also by the action and the example."""

from __future__ import annotations

import asyncio
import base64
import json
import os
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import yaml
from joserfc.jwk import RSAKey
from structlog.testing import capture_logs

from dray.access.authority import CertificateAuthority
from dray.clock import SystemClock
from dray.contexts.key_login import KeyLogin
from dray.errors import FailedPrecondition, PermissionDenied, Unavailable
from dray.scheduler.features.credentials import oidc
from tests.contract.client.cli_users import Person, administered
from tests.contract.client.deploy_keys import CA, NOW_S, add_key, log_in, serve_cluster
from tests.contract.client.rig import project_of, with_nodes
from tests.conventions.tree import TOP
from tests.support.builders import a_service
from tests.support.fakes.oidc import DISCOVERY, GITLAB_JOB, get_signing_key, serve_issuer

ACTION_PATH = TOP / "packaging/github-action"
ACTION = yaml.safe_load((ACTION_PATH / "action.yml").read_text())
GITLAB_EXAMPLE = yaml.safe_load((TOP / "examples/ci/gitlab-ci.yml").read_text())["deploy"]
# No replicas, because no node runs tasks here.
COMPOSE = "name: shop\nservices: {web: {image: web, pull_policy: never, deploy: {replicas: 0}}}"


class StoppedClock(SystemClock):
    """A monotonic clock that only a test advances."""

    now_s = 0.0

    def monotonic_s(self):
        """Return the test's time."""
        return self.now_s


@pytest.fixture(name="issuer")
def _issuer(tmp_path):
    with serve_issuer(tmp_path / "issuer") as issuer:
        yield issuer


async def test_oidc_tokens_with_a_wrong_audience_issuer_or_claim_are_denied(issuer):
    """No URL in a token is requested, and the key alone is not enough."""
    async with serve_cluster() as (made, root):
        key = await add_key(made, root, oidc=issuer.rule)
        for changes, reason in (
            ({"aud": "https://github.com/acme"}, f"another audience.*{key.audience}"),
            ({"aud": None}, "another audience"),
            ({"aud": f"{key.audience}x"}, "another audience"),
            ({"aud": ["other", [key.audience]]}, "another audience"),
            ({"iss": None}, "not for the issuer"),
            ({"iss": [issuer.url]}, "not for the issuer"),
            ({"signer": (get_signing_key("first"), "RS512")}, "algorithm RS256"),
            ({"iss": f"{issuer.url}/other"}, "not for the issuer"),
            ({"repository": "acme/bank"}, "not for the repository 'acme/bank'"),
            ({"ref": "refs/heads/dev"}, "not for the branch or tag 'refs/heads/dev'"),
            ({"exp": NOW_S - 100}, "expired"),
            ({"exp": None}, "no valid expiry"),
            ({"exp": float("nan")}, "no valid expiry"),
            ({"nbf": NOW_S + 86_400}, "not valid yet"),
            ({"signer": (get_signing_key("second"), "RS256")}, "signature .* is wrong"),
            ({"signer": (None, "none")}, "algorithm RS256"),
            ({"signer": ("s" * 32, "HS256")}, "algorithm RS256"),
            ({"padding": "x" * 40_000}, "longer than"),
        ):
            with pytest.raises(PermissionDenied, match=reason):
                await log_in(key, issuer.sign(key.audience, **changes))
        with pytest.raises(PermissionDenied, match="not a well-formed JWT"):
            await log_in(key, "a.b.ü")
        with pytest.raises(FailedPrecondition, match="id-token: write"):
            await log_in(key)
        with pytest.raises(PermissionDenied, match="needs the OIDC token"):
            await log_in(replace(key, needs_oidc=False))
        assert (await root.list_deploy_keys()).keys[0].used_unix_s == 0
    assert issuer.requests == [DISCOVERY, "/keys"]


async def test_a_token_may_have_several_audiences_and_a_long_header(issuer):
    """Some issuers put certificates and fields of their own into the header."""
    token = issuer.sign(["other", "dray"], header={"x5c": ["A" * 4_000], "tenant": "acme"})
    claims = await oidc.OidcVerifier(StoppedClock()).verify(token, issuer.rule, "dray")
    assert claims["repository"] == "acme/shop"


async def test_malformed_tokens_are_denied_before_any_download(issuer):
    """So is one whose header demands an unknown extension."""
    verifier = oidc.OidcVerifier(StoppedClock())
    header, claims = {"alg": "RS256", "kid": "first"}, {"iss": issuer.url, "aud": "dray"}
    for parts in (
        (["alg"], claims),
        (["alg", "b64"], claims),
        ("alg", claims),
        (7, claims),
        ({"kid": "first"}, claims),
        ({**header, "kid": ["first"]}, claims),
        ({**header, "crit": ["future"], "future": 1}, claims),
        ({**header, "crit": 7}, claims),
        (header, list(claims.items())),
        (header, None),
    ):
        encoded = (base64.urlsafe_b64encode(json.dumps(p).encode(), padded=False) for p in parts)
        with pytest.raises(PermissionDenied, match="not a well-formed JWT"):
            await verifier.verify(f"{b'.'.join(encoded).decode()}.AAAA", issuer.rule, "dray")
    assert issuer.requests == []


@pytest.mark.filterwarnings("ignore:Key size should be")
@pytest.mark.parametrize(
    ("bits", "is_private", "fields", "reason"),
    [
        (1_024, False, {}, "does not publish"),
        (2_048, True, {}, "does not publish"),
        (2_048, False, {"use": "enc"}, "does not publish"),
        (2_048, False, {"kid": "other"}, "does not publish"),
        (2_048, False, {"alg": "RS512"}, "is invalid"),
    ],
)
async def test_a_key_that_is_weak_leaked_or_for_another_purpose_verifies_nothing(
    issuer, bits, is_private, fields, reason
):
    """The signature itself is right."""
    key = await asyncio.to_thread(RSAKey.generate_key, bits)
    entry = {**key.as_dict(private=is_private), "kid": "first", **fields}
    issuer.documents["/keys"] = {"keys": [entry]}
    token = issuer.sign("dray", signer=(key.private_key, "RS256"))
    with pytest.raises(PermissionDenied, match=reason):
        await oidc.OidcVerifier(StoppedClock()).verify(token, issuer.rule, "dray")


async def test_a_ci_login_outlives_its_oidc_token_and_is_audited(issuer):
    """It even connects again, to another scheduler, until its login expires or is revoked."""
    with capture_logs() as logged:
        async with serve_cluster(2) as (made, root):
            key = await add_key(made, root, oidc=issuer.rule)
            token = issuer.sign(key.audience)
            login = KeyLogin(key, {"DRAY_OIDC_TOKEN": token}, made.clock)
            await login.log_in(key.hosts)
            made.clock.ahead_s = 3_600
            _, tls = await login.log_in(key.hosts)
            async with made.client(made.schedulers[1], tls=tls) as job:
                await job.apply_project(project_of(a_service("web")))
                made.clock.ahead_s = 7 * 3_600
                with pytest.raises(PermissionDenied, match="has expired"):
                    await job.list_projects()
                made.clock.ahead_s = 0
                await root.remove_deploy_key(key.token.token_id)
                with pytest.raises(PermissionDenied, match="was revoked"):
                    await job.list_projects()
    job_fields = {"ci_repository": "acme/shop", "ci_ref": "refs/heads/main", "ci_run": "4711"}
    lines = [line for line in logged if job_fields.items() <= line.items()]
    assert [line.get("method", line["event"]) for line in lines] == [
        "deploy key login",
        "deploy key login refused",
        "GetClusterInfo",
        "ApplyProject",
    ]
    assert token not in str(logged)


async def test_cached_issuer_keys_follow_rotation_and_outlast_an_outage_for_an_hour(issuer):
    """Parallel logins and unknown key ids cause no further downloads."""
    clock = StoppedClock()
    verifier = oidc.OidcVerifier(clock)

    def verify(key_id):
        return verifier.verify(issuer.sign("dray", key_id=key_id), issuer.rule, "dray")

    await asyncio.gather(*(verify("first") for _ in range(10)))
    issuer.publish("second")
    with pytest.raises(PermissionDenied, match="does not publish") as too_soon:
        await verify("second")
    assert (too_soon.value.retryable, len(issuer.requests)) == (True, 2)
    clock.now_s += 6
    await verify("second")
    issuer.publish("first")
    clock.now_s += 301
    with pytest.raises(PermissionDenied, match="does not publish") as withdrawn:
        await verify("second")
    assert not withdrawn.value.retryable
    issuer.documents["/keys"] = 503
    clock.now_s += 3_000
    await verify("first")
    clock.now_s += 601
    with pytest.raises(Unavailable, match="HTTP status 503"):
        await verify("first")


async def test_issuer_redirects_bad_documents_tls_errors_and_timeouts_are_reported(
    issuer, monkeypatch
):
    """Redirects and key sets on other hosts are not followed."""
    healthy = issuer.documents
    elsewhere = f"https://localhost:{issuer.server_port}/elsewhere"
    for path, document, reason in (
        (DISCOVERY, 302, "HTTP status 302"),
        (DISCOVERY, {"issuer": "other"}, "another issuer"),
        (DISCOVERY, {"issuer": issuer.url, "jwks_uri": elsewhere}, "another host"),
        ("/keys", b"<html>", "JSON object"),
        ("/keys", b"[" * 100_000, "JSON object"),
        ("/keys", b" " * 300_000, "larger than"),
        ("/keys", {"keys": 1}, "no key set"),
    ):
        issuer.documents = healthy | {path: document}
        assert reason in await oidc.OidcVerifier(SystemClock()).check_issuer(issuer.rule)
    assert set(issuer.requests) == {DISCOVERY, "/keys"}
    async with serve_cluster() as (_, root):
        untrusted = replace(issuer.rule, issuer_ca=b"")
        certificate = CertificateAuthority.new(NOW_S).pem
        reply = await root.create_deploy_key(certificate, "ci", oidc=untrusted)
        assert "CERTIFICATE_VERIFY_FAILED" in reply.header.warnings[0]
    issuer.responding.clear()
    monkeypatch.setattr(oidc, "_DOWNLOAD_TIMEOUT_S", 0.1)
    assert "time" in await oidc.OidcVerifier(SystemClock()).check_issuer(issuer.rule)


def run_script(script, directory, variables):
    """Run a job's script on a runner that has only dray."""
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment = {"PATH": path, "HOME": str(directory), **variables}
    return subprocess.run(
        ["bash", "-ec", script],
        cwd=directory,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )


def run_action(directory, inputs, variables):
    """Run the action's last step as a runner does."""
    values = {name: spec.get("default", "") for name, spec in ACTION["inputs"].items()} | inputs
    step = ACTION["runs"]["steps"][-1]
    environment = {
        name: values[re.fullmatch(r"\$\{\{ inputs\.(\S+) }}", expression)[1]]
        for name, expression in step["env"].items()
    }
    runner = {"GITHUB_ACTION_PATH": str(ACTION_PATH), "GITHUB_OUTPUT": str(directory / "output")}
    return run_script(step["run"], directory, environment | runner | variables)


@pytest.mark.slow
async def test_the_action_deploys_with_the_runners_token(issuer, tmp_path):
    """A file name that looks like a flag and like shell code is only a file name."""
    name = "--a b; $(echo c) '*.yaml"
    await asyncio.to_thread((tmp_path / name).write_text, COMPOSE)
    async with serve_cluster() as (made, root):
        await with_nodes(made, 1)
        key = await add_key(made, root, oidc=issuer.rule)
        inputs = {"key": key.text, "files": f"{name}\n", "timeout": "30s"}
        for project, status in (("shop", 0), ("bank", 1)):
            result = await asyncio.to_thread(
                run_action, tmp_path, inputs | {"project": project}, issuer.runner_variables
            )
            assert result.returncode == status, result.stdout
        assert list(made.first.mirror.snapshot.projects) == ["shop"]
    outputs = await asyncio.to_thread((tmp_path / "output").read_text)
    assert outputs == "exit-status=0\nexit-status=1\n"


def test_the_github_action_rejects_an_empty_key_and_a_non_boolean_dry_run(tmp_path):
    """No input is expanded into a script, and a doubtful one deploys nothing."""
    assert not any("${{" in step.get("run", "") for step in ACTION["runs"]["steps"])
    assert "key is empty" in run_action(tmp_path, {}, {}).stdout
    assert "true or false" in run_action(tmp_path, {"key": "k", "dry-run": "yes"}, {}).stdout
    assert run_action(tmp_path, {"install-only": "true"}, {}).returncode == 0
    assert not (tmp_path / "output").exists()


@pytest.mark.slow
async def test_the_gitlab_example_deploys_from_a_self_managed_instance(issuer, tmp_path):
    """The job needs only the two values that `dray deploy-key add` prints."""
    admin = await asyncio.to_thread(Person, tmp_path / "admin")
    await asyncio.to_thread((tmp_path / "compose.yaml").write_text, COMPOSE)
    async with administered(CA, admin) as made:
        await with_nodes(made, 1)
        command = (
            "deploy-key add root --gitlab acme/shop --branch main --environment live "
            f"--issuer {issuer.url}/ --issuer-ca {issuer.ca_path} --format json"
        )
        key = json.loads(await admin.does(*command.split()))
        assert key["oidc"]["claims"] == ["environment=live"]
        token = issuer.sign(key["oidc"]["audience"], GITLAB_JOB, environment="live")
        variables = dict.fromkeys(GITLAB_EXAMPLE["id_tokens"], token)
        variables["DRAY_DEPLOY_KEY"] = key["key"]
        script = "\n".join(GITLAB_EXAMPLE["script"])
        result = await asyncio.to_thread(run_script, script, tmp_path, variables)
        assert result.returncode == 0, result.stderr
        assert list(made.first.mirror.snapshot.projects) == ["shop"]
