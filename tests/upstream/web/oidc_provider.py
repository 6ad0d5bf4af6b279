"""Runs oidc-provider from npm, a certified OpenID provider, on a lab's switch."""

from __future__ import annotations

import contextlib
import subprocess
from typing import NamedTuple

from dray.access.authority import CertificateAuthority, generate_private_key, private_key_to_pem
from dray.clock import SystemClock

PACKAGE = "oidc-provider@9.16.1"
PORT = 9443
CLIENT_SECRET = "se:cr+et%/&"
# Any password is accepted. The ID token has no address and no groups; the user info has.
SERVER = """
import { readFileSync } from "node:fs";
import { createServer } from "node:https";
import Provider from "oidc-provider";

const [issuer, redirect, secret] = process.argv.slice(2);
const groups = { bob: ["staff", "sre"] };
const provider = new Provider(issuer, {
  clients: [{ client_id: "dray", client_secret: secret, redirect_uris: [redirect] }],
  pkce: { required: () => true },
  claims: { email: ["email", "email_verified"], groups: ["groups"] },
  findAccount: (_, sub) => ({
    accountId: sub,
    claims: () => ({
      sub,
      email: `${sub.replace("unverified-", "")}@example.com`,
      email_verified: !sub.startsWith("unverified-"),
      groups: groups[sub] ?? [],
    }),
  }),
});
const { hostname, port } = new URL(issuer);
const pem = readFileSync(new URL("server.pem", import.meta.url));
const server = createServer({ cert: pem, key: pem }, provider.callback());
server.listen(port, hostname, () => console.log("listening"));
"""


class RunningProvider(NamedTuple):
    """Its issuer, and the flags of `dray web oidc` for its client."""

    issuer: str
    flags: tuple[str, ...]


@contextlib.contextmanager
def openid_provider(cluster, directory, redirect_uri):
    """Run it with a private CA; the hosts can read `directory`."""
    directory.mkdir()
    install = ["npm", "install", "--silent", "--prefer-offline", "--ignore-scripts", PACKAGE]
    subprocess.run([*install, "--prefix", directory], check=True, timeout=300)
    address, now_s = cluster.lab.switch_address, SystemClock().unix_s()
    authority, key = CertificateAuthority.new(now_s), generate_private_key()
    certificate = authority.issue_host_certificate(key.public_key(), address, now_s)
    (directory / "server.pem").write_bytes(certificate + private_key_to_pem(key))
    (directory / "ca.pem").write_bytes(authority.pem)
    (directory / "secret").write_text(CLIENT_SECRET)
    (directory / "server.mjs").write_text(SERVER)
    issuer, log = f"https://{address}:{PORT}", directory / "log"
    with log.open("wb") as output:
        command = ["node", directory / "server.mjs", issuer, redirect_uri, CLIENT_SECRET]
        process = cluster.lab.switch_popen(command, stdout=output, stderr=output)
    try:
        cluster.wait(
            lambda: "listening" in log.read_text() or process.poll() is not None, "a start"
        )
        assert process.poll() is None, log.read_text()
        yield RunningProvider(
            issuer,
            (
                "--client-id=dray",
                f"--client-secret-file={directory / 'secret'}",
                f"--issuer-ca={directory / 'ca.pem'}",
            ),
        )
    finally:
        process.terminate()
        process.wait(30)
