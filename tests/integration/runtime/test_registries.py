"""Images come from registries that people log in to by a token, and trouble is named."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from dray.images import registry_of
from dray.model import ImageOptions
from dray.node.runtime.docker.adapter import DockerRuntime
from dray.node.runtime.docker.pull import read_node_login
from dray.node.runtime.interface import PullResult, RefusalKind, Refused, RegistryCredentials
from dray.node.runtime.project_images import ProjectImages
from dray.views import ImageLookup
from tests.contract.runtime.rig import IMAGE, DockerRig
from tests.lab import Host
from tests.lab.process import run, spawn
from tests.lab.registry import Registry
from tests.lab.wait import wait_for
from tests.support.certificates import Authority
from tests.support.fakes.registry import ISSUER, REFRESH_TOKEN, SERVICE

TOKEN_PORT = 5003
DOUBLE_PORT = 5004


class TokenRegistry(Registry):
    """Docker's own registry, which takes tokens of another server only."""

    authority: Path

    def _config(self) -> str:
        realm = f"http://{self.address.partition(':')[0]}:{DOUBLE_PORT}/token"
        return super()._config() + (
            f"auth: {{token: {{realm: '{realm}', service: {SERVICE}, issuer: {ISSUER},"
            f" rootcertbundle: {self.authority}}}}}\n"
        )


@pytest.fixture(scope="module")
def double(
    engine_host: tuple[Host, Registry], tmp_path_factory: pytest.TempPathFactory
) -> Iterator[tuple[str, Path]]:
    """Run the double in the lab's network; yield its address and who signs its tokens."""
    lab = engine_host[0].lab
    files = Authority(tmp_path_factory.mktemp("tokens")).issue("tokens")
    command = [sys.executable, "-m", "tests.support.fakes.registry", str(lab.switch_address)]
    command += [str(DOUBLE_PORT), str(files.cert), str(files.key)]
    process = spawn(command, lab.switch_place(), cwd=Path(__file__).parents[3])
    address = f"{lab.switch_address}:{DOUBLE_PORT}"

    def answers() -> bool:
        asked = ["busybox", "wget", "-q", "-O", "-", f"http://{address}/v2/"]
        return run(asked, lab.switch_place(), check=False).returncode == 0

    try:
        wait_for(answers, f"the registry's double {address} answers", deadline_s=20)
        yield address, files.ca
    finally:
        process.end()


@pytest.fixture
def private_image(rig: DockerRig, double: tuple[str, Path], tmp_path: Path) -> Iterator[str]:
    """Yield the name of an image in a registry with token login."""
    with Registry(tmp_path, lab=rig.host.lab, port=TOKEN_PORT) as still_open:
        reference = still_open.push(rig.host.docker, IMAGE, f"{rig.name()}:1")
        rig.host.docker.images.remove(reference)
    closed = TokenRegistry(tmp_path, lab=rig.host.lab, port=TOKEN_PORT)
    closed.authority = double[1]
    with closed:
        yield reference


async def test_a_pull_with_an_identity_token_succeeds_and_a_wrong_one_is_denied(
    rig: DockerRig, private_image: str
) -> None:
    """What `az acr login` leaves: a token to exchange, beside a name without a password."""
    image = ImageOptions(private_image)
    async with rig.runtime() as runtime:
        for wrong in (None, RegistryCredentials("0000", "", "another token")):
            refused = await runtime.pull(image, credentials=wrong)
            assert isinstance(refused, Refused)
            assert refused.kind is RefusalKind.IMAGE_DENIED, refused
        given = RegistryCredentials("0000", "", REFRESH_TOKEN)
        pulled = await runtime.pull(image, credentials=given)
        assert isinstance(pulled, PullResult), pulled


async def test_the_nodes_registry_login_is_the_fallback_for_an_expired_one(
    rig: DockerRig, private_image: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """For lookups as for pulls; it is read from Docker's `config.json`."""
    auths = {registry_of(private_image): {"identitytoken": REFRESH_TOKEN}}
    await asyncio.to_thread((tmp_path / "config.json").write_text, json.dumps({"auths": auths}))
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    expired = RegistryCredentials("0000", "", "another token")
    runtime = DockerRuntime(rig.host.docker_socket, own_login=read_node_login)
    try:
        digest = await runtime.resolve_image(private_image, expired)
        assert isinstance(digest, str), digest
        pulled = await runtime.pull(ImageOptions(f"{private_image}@{digest}"), credentials=expired)
        assert isinstance(pulled, PullResult), pulled
        tenant = ProjectImages(runtime, "shop")  # gets neither the login nor the cached image
        assert isinstance(await tenant.resolve_image(private_image, None), Refused)
        assert isinstance(await tenant.pull(ImageOptions(f"{private_image}@{digest}")), Refused)
    finally:
        await runtime.close()


# Stores an index of an image and of the same for another processor as the tag "both".
MAKE_INDEX = """
import hashlib, json, sys, urllib.request as web
kind = "application/vnd.docker.distribution.manifest"
opener = web.build_opener(web.ProxyHandler({}))
with opener.open(web.Request(sys.argv[1] + "1", headers={"Accept": kind + ".v2+json"})) as reply:
    body = reply.read()
one = {"mediaType": kind + ".v2+json", "size": len(body)}
one["digest"] = "sha256:" + hashlib.sha256(body).hexdigest()
both = [{**one, "platform": {"os": "linux", "architecture": name}} for name in sys.argv[2:]]
index = {"schemaVersion": 2, "mediaType": kind + ".list.v2+json", "manifests": both}
body, headers = json.dumps(index).encode(), {"Content-Type": index["mediaType"]}
opener.open(web.Request(sys.argv[1] + "both", body, headers, method="PUT")).close()
print("sha256:" + hashlib.sha256(body).hexdigest())
"""


async def test_an_image_for_several_platforms_is_pinned_to_its_index(rig: DockerRig) -> None:
    """Each node takes its own platform from it, and reports the same digest."""
    name = (await rig.offer_image()).removesuffix(":1")
    url = f"http://{name.replace('/', '/v2/', 1)}/manifests/"
    async with rig.runtime() as runtime:
        own = (await runtime.info()).architecture
        command = [sys.executable, "-c", MAKE_INDEX, url, "s390x", own]
        digest = (await asyncio.to_thread(run, command, rig.host.lab.switch_place())).stdout.strip()
        assert await runtime.resolve_image(f"{name}:both", None) == digest
        assert isinstance(await runtime.pull(ImageOptions(f"{name}:both@{digest}")), PullResult)
        assert digest in (await runtime.inspect_image(ImageLookup(f"{name}:both"))).digests


# What a registry, or a proxy before it, answers; and what becomes of the pull.
TROUBLE = {
    "manifests-401-json": (RefusalKind.IMAGE_DENIED, False),
    "manifests-404-json": (RefusalKind.IMAGE_NOT_FOUND, False),
    "manifests-404-html": (RefusalKind.IMAGE_NOT_FOUND, False),
    "manifests-429-json": (RefusalKind.REGISTRY_UNREACHABLE, True),
    "manifests-429-html": (RefusalKind.REGISTRY_UNREACHABLE, True),
    "manifests-502-html": (RefusalKind.REGISTRY_UNREACHABLE, True),
    "manifests-503-json": (RefusalKind.REGISTRY_UNREACHABLE, True),
    "blobs-404-json": (RefusalKind.IMAGE_NOT_FOUND, False),
    "blobs-429-json": (RefusalKind.REGISTRY_UNREACHABLE, True),
    "blobs-502-html": (RefusalKind.REGISTRY_UNREACHABLE, True),
    "blobs-503-json": (RefusalKind.REGISTRY_UNREACHABLE, True),
    "blobs-200-cut": (RefusalKind.REGISTRY_UNREACHABLE, True),
}


async def test_registry_errors_are_classified_as_transient_or_final(
    rig: DockerRig, double: tuple[str, Path]
) -> None:
    """What may pass is tried again; what needs somebody to act is not."""
    async with rig.runtime() as runtime:
        pulls = [runtime.pull(ImageOptions(f"{double[0]}/{name}:1")) for name in TROUBLE]
        found = await asyncio.gather(*pulls)
    told = {
        name: (each.kind, each.retryable) if isinstance(each, Refused) else each
        for name, each in zip(TROUBLE, found, strict=True)
    }
    assert told == TROUBLE, found


async def test_an_image_forbidden_by_a_proxy_is_a_final_error(
    rig: DockerRig, double: tuple[str, Path]
) -> None:
    """Newer engines say "does not exist or may require a login": both are final."""
    async with rig.runtime() as runtime:
        found = await runtime.pull(ImageOptions(f"{double[0]}/manifests-403-html:1"))
    assert isinstance(found, Refused)
    assert found.kind in (RefusalKind.IMAGE_DENIED, RefusalKind.IMAGE_NOT_FOUND)
    assert not found.retryable
