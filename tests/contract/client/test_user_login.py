"""People log in to a cluster by the command alone, and what is wrong is said in one line."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import ssl

import pytest

from dray.access.authority import CertificateAuthority, generate_private_key, private_key_to_pem
from dray.access.identity import Identity, IdentityKind
from dray.access.token import Token
from tests.contract.client.certificate_issuing import signing, trusted_alone
from tests.contract.client.cli_users import DAY_S, NOW_S, Person, administered
from tests.contract.client.rig import cluster
from tests.support.builders import CLUSTER_ID
from tests.support.certificates import Authority as OtherAuthority


@pytest.fixture(name="authority", scope="module")
def _authority():
    return CertificateAuthority.new(NOW_S)


@pytest.fixture(name="admin")
def _admin(tmp_path):
    return Person(tmp_path / "admin")


@pytest.fixture(name="eve")
def _eve(tmp_path):
    return Person(tmp_path / "eve")


@pytest.mark.slow
async def test_a_user_is_added_logs_in_and_is_removed(authority, admin, eve):
    """An admin adds eve; she logs in with what that printed, works, and is removed."""
    async with administered(authority, admin) as made:
        address = made.first.address
        line = await admin.does("user", "add", "eve", "--role", "viewer")
        dray, *words = line.split()
        assert (dray, *words[:3]) == ("dray", "login", str(address), "--token")
        told = await eve.does(*words)
        assert "logged in as eve; you may look at the cluster" in told
        assert "try: dray status" in told
        saved = await eve.saved()
        assert (saved.name, saved.user, saved.role) == ("127.0.0.1", "eve", "viewer")
        assert (saved.hosts, saved.cluster_id) == ((address,), CLUSTER_ID)

        who = json.loads(await eve.does("whoami", "--format", "json"))
        assert (who["user"], who["role"], who["context"]) == ("eve", "viewer", "127.0.0.1")
        await admin.does("user", "set", "eve", "--role", "deployer", "--project", "shop*")
        assert "change the projects shop*" in await eve.does("whoami")
        status, _, err = await eve.run("token")
        assert (status, "eve is a deployer and may not do this" in err) == (1, True)

        await admin.does("user", "rm", "eve")
        status, _, err = await eve.run("ls")
        assert (status, "the user eve was removed from the cluster" in err) == (1, True)
        assert "dray cluster recover-admin" in err


@pytest.mark.slow
async def test_a_tenants_limits_are_set_changed_and_removed(authority, admin):
    """Each by itself; another role has none."""
    async with administered(authority, admin):
        limits = (
            "--default-limit",
            "memory=512m",
            "--max-limit",
            "cpus=2",
            "--max-limit",
            "pids=9",
        )
        await admin.does("user", "add", "ann", "--role", "tenant", "--project", "shop", *limits)
        assert "maximum limits cpus=2 pids=9" in await admin.does("user", "ls")
        text = await admin.does("user", "set", "ann", "--max-limit", "pids=any")
        assert text.rstrip().endswith("default limits memory=512MiB; maximum limits cpus=2")
        status, _, err = await admin.run("user", "set", "ann", "--max-limit", "disk=1g")
        assert (status, "disk=1g" in err) == (2, True)
        assert "limits" not in await admin.does("user", "set", "ann", "--role", "deployer")


@pytest.mark.slow
async def test_a_quota_is_given_changed_and_taken_away(authority, admin):
    """By the same arguments; each bound by itself."""
    async with administered(authority, admin):
        deployer = ("--role", "deployer", "--project", "shop*")
        quota = ("--cpus", "8", "--memory", "16g", "--replicas", "40")
        await admin.does("user", "add", "dan", *deployer, *quota)
        assert "8 CPUs, 16GiB, 40 replicas" in await admin.does("user", "ls")
        told = await admin.does("user", "set", "dan", "--cpus", "0.5", "--memory", "any")
        assert "shop* with at most 0.5 CPUs, 40 replicas in all" in told
        await admin.does("user", "set", "dan", "--project", "bank")
        await admin.does("user", "set", "dan", "--role", "tenant")  # no way to lose a limit
        dan, _ = json.loads(await admin.does("user", "ls", "--format", "json"))
        assert dan["projects"] == ["bank"]
        assert dan["quota"] == {"cpu_millis": 500, "memory_bytes": None, "replicas": 40}
        await admin.does("user", "set", "dan", "--cpus", "any", "--replicas", "any")
        dan, _ = json.loads(await admin.does("user", "ls", "--format", "json"))
        assert dan["quota"] is None
        status, _, err = await admin.run("user", "set", "dan", "--replicas", "-1")
        assert (status, "-1" in err, err.count("\n")) == (2, True, 1)


async def test_disallow_also_removes_equivalent_spellings_of_the_allowance(authority, admin):
    """Otherwise the command succeeds, and the tenant keeps the item."""
    items = ("cap_add=NET_ADMIN", "host_path=/srv:ro", "image=nginx")
    synonyms = ("cap_add=cap_net_admin", "host_path=/srv/:ro", "image=docker.io/library/nginx")
    async with administered(authority, admin):
        flags = (f"--allow={item}" for item in (*items, *synonyms, "port=80"))
        await admin.does("user", "add", "ann", "--role=tenant", "--project=shop", *flags)
        out = await admin.does("user", "set", "ann", *(f"--disallow={item}" for item in items))
        assert out.endswith("and use port=80\n")


async def test_disallow_warns_when_an_allowed_port_range_still_covers_the_port(authority, admin):
    """The admin learns which other item to withdraw."""
    async with administered(authority, admin):
        flags = ("--allow=port=80", "--allow=port=80-89")
        await admin.does("user", "add", "ann", "--role=tenant", "--project=shop", *flags)
        status, _, err = await admin.run("user", "set", "ann", "--disallow=port=80")
        assert status == 0
        assert "ann can still use port=80, because port=80-89 is allowed" in err


async def test_dns_with_a_service_of_another_project_is_denied_to_a_tenant(authority, admin, eve):
    """A tenant must pass --service, and writes it as in other commands."""
    async with administered(authority, admin):
        login = await admin.does("user", "add", "eve", "--role=tenant", "--project=shop")
        await eve.does(*login.split()[1:])
        _, _, err = await eve.run("dns", "db", "--service", "bank/web")
        assert "eve may not see the project bank" in err


@pytest.mark.slow
async def test_login_reads_its_token_from_stdin_or_an_environment_variable(authority, admin, eve):
    """It is all of the output, and is read from standard input or a variable."""
    async with administered(authority, admin) as made:
        text = await admin.does("token", "--user", "root", "--uses", "2", "--ttl", "1h")
        assert Token.parse(text).text == text.strip()
        (listed,) = json.loads(await admin.does("token", "ls", "--format", "json"))
        assert (listed["kind"], listed["user"], listed["uses_left"]) == ("user", "root", 2)
        address = str(made.first.address)
        await eve.does("login", address, "--token", "-", "--name", "one", typed=text)
        await eve.does("login", address, "--name", "two", DRAY_TOKEN=text)
        assert (await eve.saved()).name == "two"
        status, _, err = await eve.run("login", address, "--token", text)
        assert (status, "expired" in err, err.count("\n")) == (1, True, 1)


@pytest.mark.slow
async def test_node_tokens_admit_no_user_and_can_be_revoked(authority, admin, eve):
    """They let no person in, and end when they are removed."""
    async with administered(authority, admin) as made:
        text = (await admin.does("token", "create", "--manager")).strip()
        status, _, err = await eve.run("login", str(made.first.address), "--token", text)
        assert (status, "this token is for nodes" in err) == (1, True)
        (listed,) = json.loads(await admin.does("token", "ls", "--format", "json"))
        assert (listed["kind"], listed["uses_left"]) == ("manager", None)
        await admin.does("token", "rm", listed["id"])
        assert json.loads(await admin.does("token", "ls", "--format", "json")) == []


async def test_a_certificate_near_expiry_is_renewed(authority, admin):
    """Beside a command that does not wait for it; with what has changed about the user."""
    async with administered(authority, admin):
        await admin.change(cert_expires_unix_s=NOW_S + DAY_S, role="viewer")
        before = await admin.saved()
        await admin.does("ls")
        async with asyncio.timeout(120.0):  # the renewal starts a process
            while (after := await admin.saved()).cert_expires_unix_s < NOW_S + 80 * DAY_S:
                await asyncio.sleep(0.05)
        assert (before.role, after.role) == ("viewer", "admin")
        await admin.does("whoami")  # its files fit together


@pytest.mark.slow
async def test_an_admin_rotates_the_ca(authority, admin):
    """By two commands; the second one renews the access of whoever types it, before."""
    async with administered(authority, admin) as made:
        assert "signs new certificates from now on" in await admin.does("cluster", "ca", "replace")
        new = await signing(made)
        shown = json.loads(await admin.does("cluster", "ca", "show", "--format", "json"))
        assert [each["signing"] for each in shown["authorities"]] == [True, False]
        assert new in await admin.does("cluster", "ca", "replace", "--finish")
        await trusted_alone(made)
        assert (await admin.does("cluster", "ca", "show")).count("CA ") == 1


async def refused(person, address, token):
    """Log in where that cannot be; return the line that says why. Nothing is written."""
    status, out, err = await person.run("login", str(address), "--token", token)
    assert (status, out) == (1, ""), err
    assert err.count("\n") == 1
    assert err.startswith("dray: ")
    assert await asyncio.to_thread(os.listdir, person.home) == []
    return err


@pytest.mark.slow
async def test_a_failed_login_names_its_cause(authority, eve):
    """A token that is damaged, unknown, or of another cluster; nobody there, or no TLS."""
    token = Token.new(authority.key.public_key()).text
    async with cluster(authority=authority) as made:
        address = made.first.address
        assert "incomplete or was changed" in await refused(eve, address, token[:-4])
        assert "does not accept this token" in await refused(eve, address, token)
        other = Token.new(CertificateAuthority.new(NOW_S).key.public_key()).text
        assert "belongs to another cluster" in await refused(eve, address, other)
    assert "refuses connections" in await refused(eve, address, token)
    async with cluster() as made:
        assert "responds without TLS" in await refused(eve, made.first.address, token)


@pytest.fixture(name="other_servers")
def _other_servers(authority, tmp_path):
    """What other servers show, and what is said of them."""
    web = OtherAuthority(tmp_path / "web").issue("web")
    key, pair = generate_private_key(), tmp_path / "pair.pem"
    identity = Identity(IdentityKind.SCHEDULER, "a")
    later = authority.issue_certificate(key.public_key(), identity, NOW_S + 40 * DAY_S)
    pair.write_bytes(later + private_key_to_pem(key))
    found = []
    for files in ((web.cert, web.key), (pair,)):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*files)
        found.append(context)
    return (
        (found[0], "is not a scheduler"),
        (None, "is not a scheduler"),
        (found[1], "the time on this host (set the clock"),
    )


async def test_a_login_at_a_server_with_other_tls_or_that_hangs_up_names_the_cause(
    authority, eve, other_servers
):
    """One with TLS of its own, one that hangs up, and one whose certificate begins in 40 days."""
    token = Token.new(authority.key.public_key()).text

    for shown, said in other_servers:

        async def hang_up(_reader, writer, shown=shown):
            with contextlib.suppress(OSError):  # whoever is there does not like what is shown
                if shown is not None:
                    await writer.start_tls(shown)
            writer.close()

        async with await asyncio.start_server(hang_up, "127.0.0.1", 0) as server:
            host, port = server.sockets[0].getsockname()
            assert said in await refused(eve, f"{host}:{port}", token)


async def test_an_expired_certificate_or_a_recreated_cluster_suggests_a_new_login(authority, admin):
    """Its certificate has ended, or the cluster was recreated: a login mends both."""
    async with administered(authority, admin) as made:
        await admin.change(cert_expires_unix_s=NOW_S - 1.0)
        status, _, err = await admin.run("ls")
        assert status == 1
        assert f"`dray login {made.first.address} --name 127.0.0.1`" in err
        assert "`dray token --user root`" in err
    async with cluster(authority=CertificateAuthority.new(NOW_S)) as made:
        await admin.change(cert_expires_unix_s=NOW_S + 80 * DAY_S, hosts=(made.first.address,))
        status, _, err = await admin.run("ls")
        assert status == 1
        assert "belongs to another cluster than the context 127.0.0.1" in err
