"""`dray version`, `dray secrets ls` and `dray config --deployed` show the cluster's state."""

from __future__ import annotations

import asyncio
import json
import socket

import pytest
import yaml

from dray.addresses import HostPort
from dray.cli.app import main
from dray.cli.base.exit_status import ExitCode
from dray.compose.export import HIDDEN_VALUE_PLACEHOLDER
from dray.contexts import settings
from dray.model import (
    ContainerSpec,
    EnvVar,
    FileMount,
    Health,
    ImageOptions,
    ProjectSpec,
    SecretSpec,
    ServiceRevision,
)
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import RolloutVerdict
from dray.scheduler.store.interface import Put
from dray.views import RolloutState
from tests.contract.client.commands import dray, run_command
from tests.contract.client.rig import cluster, project_of, running, with_nodes
from tests.support.builders import a_key, a_service, a_slot, a_task


def shop(password: bytes = b"hunter2") -> ProjectSpec:
    """Return a project with an environment, a secret in use and an unused one."""
    container = ContainerSpec(
        ImageOptions("web:1"),
        environment=(EnvVar("TOKEN", "pa$$"),),
        secrets=(FileMount("password", "/run/secrets/password"),),
    )
    secrets = (
        SecretSpec("password", "shop_password", content=password),
        SecretSpec("spare", "shop_spare", content=b"hunter3"),
    )
    return ProjectSpec("shop", (a_service("web", container=container),), secrets=secrets)


async def test_version_lists_schedulers_and_nodes() -> None:
    """The client stays first, and all entries have the same keys."""
    async with cluster() as made:
        await with_nodes(made, 2)
        address = made.first.address
        status, out = await dray(made, "version", "--timeout", "30s", "--format", "json")
    assert status == 0
    components = json.loads(out)
    names = [component["component"] for component in components]
    assert names == ["client", f"scheduler {address}", "node n1", "node n2"]
    assert components[-1] == {
        "component": "node n2",
        "version": "0.1.0",
        "python": "",
        "platform": "linux/amd64",
        "condition": "ready",
    }


@pytest.mark.parametrize("is_configured", [False, True], ids=["no cluster", "silent cluster"])
def test_version_works_without_a_cluster(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, is_configured: bool
) -> None:
    """It succeeds with the client alone, and warns only if a cluster was expected."""
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        address = HostPort(*server.getsockname())
        default_hosts = (address,)
        monkeypatch.setattr(settings, "DEFAULT_HOSTS", default_hosts)
        if is_configured:
            server.listen()
        environment = {"DRAY_HOST": str(address)} if is_configured else {}
        assert main(["version", "--timeout", "100ms", "--format", "json"], environment) == 0
    out, err = capsys.readouterr()
    assert [component["component"] for component in json.loads(out)] == ["client"]
    assert "no scheduler responded within 0.1 s" in err if is_configured else err == ""


@pytest.mark.parametrize("command", ["ps", "top", "token"])
def test_without_a_cluster_commands_fail_and_suggest_dray_init(
    capsys, monkeypatch, command
) -> None:
    """Calls, streams and commands that need a certificate alike."""
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setattr(settings, "DEFAULT_HOSTS", (HostPort(*closed.getsockname()),))
        assert main([command], {}) == ExitCode.REFUSED
    assert "`dray init USER@HOST`" in capsys.readouterr().err


def test_on_a_worker_the_hint_is_to_log_in(capsys, monkeypatch, tmp_path) -> None:
    """`dray init` would be refused there."""
    monkeypatch.setattr("dray.cli.base.connection.NODE_SETTINGS_PATH", str(tmp_path))
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setattr(settings, "DEFAULT_HOSTS", (HostPort(*closed.getsockname()),))
        assert main(["ps"], {}) == ExitCode.REFUSED
    assert "this host is a node" in capsys.readouterr().err


@pytest.mark.slow
async def test_up_ps_and_explain_print_a_services_ingress_url(tmp_path) -> None:
    """The rows that scripts read stay as they are."""
    file, url = tmp_path / "compose.yaml", "https://shop.test"
    service = {"image": "web:1", "x-dray": {"ingress": ["shop.test:80/https"]}}
    await asyncio.to_thread(
        file.write_text, json.dumps({"name": "shop", "services": {"web": service}})
    )
    async with cluster() as made:
        made.lead()
        _, out = await dray(made, "up", "-d", "-f", str(file), "--format", "json")
        assert f"shop/web: {url}\n" in out
        assert json.JSONDecoder().raw_decode(out, out.index("{"))[0]["services"][0]["urls"] == [url]
        _, out, err = await run_command(made, "ps", "-p", "shop")
        assert (url in out, err) == (False, f"shop/web: {url}\n")
        _, out = await dray(made, "ps", "-p", "shop", "--format", "json")
        assert json.loads(out)[0]["urls"] == [url]
        assert f"URL: {url}\n" in (await run_command(made, "explain", "shop/web"))[1]
        await asyncio.to_thread(lambda: file.write_text(file.read_text().replace("shop.", "new.")))
        await dray(made, "up", "-d", "-f", str(file))  # replaces no task
        assert (await run_command(made, "ps", "-p", "shop"))[2] == "shop/web: https://new.test\n"


async def test_secrets_are_listed_with_users_and_ages() -> None:
    """The age is that of the value: a deployment resets it only for a secret that changed."""
    async with cluster() as made, made.client() as client:
        made.clock.ahead_s = -5 * 86_400
        await client.apply_project(shop())
        made.clock.ahead_s = -3 * 3_600
        await client.apply_project(shop(b"hunter4"))
        borrowed = SecretSpec("key", "shop_spare", external=True)
        await client.apply_project(ProjectSpec("blog", (a_service(),), secrets=(borrowed,)))
        status, out, _ = await run_command(made, "secrets", "ls")
        assert status == 0
        assert [" ".join(line.split()) for line in out.splitlines()] == [
            "PROJECT SECRET NAME AGE USED BY",
            "blog key shop_spare (external) 3 h",
            "shop password shop_password 3 h web",
            "shop spare shop_spare 5 d",
        ]
        assert "shop_password" not in (await run_command(made, "secrets", "ls", "-p", "blog"))[1]
        assert (await run_command(made, "secrets", "ls", "-p", "nope"))[0] == ExitCode.REFUSED


async def test_config_deployed_hides_env_values_by_default_and_secrets_always() -> None:
    """Environment values are printed on request, secrets never."""
    async with cluster() as made, made.client() as client:
        await client.apply_project(shop())
        await client.scale_services("shop", {"web": 3})
        for flags, token in (((), HIDDEN_VALUE_PLACEHOLDER), (("--show-values",), "pa$$$$")):
            status, out, err = await run_command(made, "config", "--deployed", "shop", *flags)
            web = yaml.safe_load(out)["services"]["web"]
            assert (status, web["deploy"]["replicas"]) == (0, 3)
            assert web["environment"] == {"TOKEN": token}
            assert "hunter" not in out
            assert ("--show-values" in err) == (not flags)
        images = await run_command(made, "config", "--deployed", "-p", "shop", "--images")
        assert images == (0, "web:1\n", "")
        assert (await run_command(made, "config", "--deployed", "nope"))[0] == ExitCode.REFUSED
        assert (await run_command(made, "config", "--deployed", "shop", "-q"))[0] == ExitCode.USAGE


@pytest.mark.parametrize(
    ("state", "image", "note"),
    [
        (RolloutState.ROLLED_BACK, "web:1", "the update to revision 2 failed"),
        (RolloutState.PAUSED, "web:2", "that update is paused"),
    ],
)
async def test_the_deployed_config_reflects_a_rolled_back_update(
    state: RolloutState, image: str, note: str
) -> None:
    """A revision that was rolled back is the newest one, but not the one that runs."""
    async with cluster() as made, made.client() as client:
        for reference in ("web:1", "web:2"):
            await client.apply_project(project_of(a_service("web", image=reference)))
        verdict = RolloutVerdict(a_key(), state, ServiceRevision(1), ServiceRevision(2))
        await made.write(Put(keys.rollout_key(a_key()), encode(verdict)))
        status, out, err = await run_command(made, "config", "--deployed", "shop", "--images")
        assert (status, out) == (0, f"{image}\n")
        assert note in err


@pytest.mark.parametrize("command", ["scale shop/web=1", "start shop/web"])
async def test_scaling_after_a_rollback_succeeds(command: str) -> None:
    """The replica of the restored revision is healthy, which is all that was asked for."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        for reference in ("web:1", "web:2"):
            await client.apply_project(project_of(a_service("web", image=reference)))
        revisions = (ServiceRevision(1), ServiceRevision(2))
        verdict = RolloutVerdict(a_key(), RolloutState.ROLLED_BACK, *revisions)
        await made.write(Put(keys.rollout_key(a_key()), encode(verdict)))
        await made.assign({1: [a_task(1, a_slot(1))]})
        made.report(running(a_task(1), health=Health.HEALTHY))
        made.lead()
        status, _, err = await run_command(made, *command.split(), "--timeout", "30")
        assert (status, "it runs revision 1" in err) == (ExitCode.CONVERGED, True), err


def test_without_a_login_the_hint_names_that_first(capsys) -> None:
    """A scheduler that wants a certificate looks like one that is down."""
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        assert main(["ps"], {"DRAY_HOST": str(HostPort(*closed.getsockname()))}) == ExitCode.REFUSED
    assert "(you have no login" in capsys.readouterr().err
