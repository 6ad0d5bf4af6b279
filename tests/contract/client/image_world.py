"""A cluster with modelled image stores: of its nodes, a registry, and the user's computers."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import hashlib
import json
from dataclasses import dataclass, field, replace

from dray.deploy import deployment
from dray.deploy.images import building, local_builds, pulling
from dray.deploy.images.docker_client import LocalImage
from dray.errors import FailedPrecondition, NotFound, Unavailable
from dray.images import full_name, repository_of
from dray.model import Platform, ServiceKey
from dray.scheduler.store.core.keys import project_key
from dray.scheduler.store.interface import Delete
from dray.views import ClientHost, ImageInfo
from tests.contract.client.commands import run_command
from tests.contract.client.rig import FakeRelay, cluster, running, with_nodes
from tests.support.builders import a_slot, a_task, node_id

AMD, ARM = "linux/amd64", "linux/arm64"


def digest_of(text):
    """Return a digest that stands for a text."""
    return f"sha256:{hashlib.sha256(text.encode()).hexdigest()}"


@dataclass
class Image:
    """An image in an engine. `word` is its content, and `digest` the one of its registry."""

    word: str
    image_id: str
    created_unix_s: float
    tagged_unix_s: float | None = None
    digest: str = ""
    platforms: tuple[str, ...] = (AMD,)


@dataclass
class Engine:
    """The images of a node or a computer, by their full names and by their ids."""

    images: dict[str, Image] = field(default_factory=dict)
    error: Exception | None = None

    def add(self, name, image):
        """Give an image a name."""
        self.images[full_name(name)] = self.images[image.image_id] = image
        if image.digest:
            self.images[f"{repository_of(name)}@{image.digest}"] = image

    def find(self, name):
        """Return the image with a name or an id."""
        return self.images.get(name) or self.images.get(full_name(name))

    def prune(self):
        """Remove the images without a tag."""
        named = [image for name, image in self.images.items() if "sha256:" not in name]
        self.images = {name: image for name, image in self.images.items() if image in named}


class World:
    """The project `shop`, deployed from a Compose file by the command line."""

    def __init__(self, made, client, directory, node_count, *, has_containerd):
        self.made, self.client, self.file = made, client, directory / "compose.yaml"
        self.nodes = {number: Engine() for number in range(1, node_count + 1)}
        self.laptop, self.checkout, self.has_docker = Engine(), "one", True
        self.laptop_platform, self.has_emulator, self.host = AMD, True, ClientHost()
        self.registry, self.published = {}, {}  # the word by tag, and by digest
        self.registry_lookups, self.fetched, self.built, self.fetch_scripts = [], [], [], {}
        self.err, self._has_containerd, self._serial = "", has_containerd, 0
        self._open = made.first.relays.open
        made.first.environment.relays.open = self.open

    # --- what users do with Docker ---

    def tick(self):
        """Let a minute pass, and return the time."""
        self.made.clock.ahead_s += 60
        return self.made.clock.unix_s()

    def build(self, engine, name, word, platforms=(AMD,)):
        """Run `docker build`; containerd's store gives even a cached build a new id."""
        now_unix_s, self._serial = self.tick(), self._serial + 1
        image_id = digest_of(f"id {word} {platforms} {self._serial * self._has_containerd}")
        digest = image_id if self._has_containerd else ""
        engine.add(name, Image(word, image_id, now_unix_s, now_unix_s, digest, platforms))
        self.tick()

    def load(self, engine, name, word):
        """Run `docker load` of an old image, whose time the classic store does not record."""
        self.build(engine, name, word)
        image = engine.find(name)
        image.created_unix_s = 1.0
        image.tagged_unix_s = image.tagged_unix_s if self._has_containerd else None

    def tag(self, engine, image, name):
        """Run `docker tag`; containerd's store ignores one that changes nothing."""
        if not (self._has_containerd and engine.find(name) is image):
            image.tagged_unix_s = self.tick()
        engine.add(name, image)
        self.tick()

    def publish(self, name, word):
        """Move a tag in the registry, and return the digest."""
        self.registry[full_name(name)] = self.published[digest_of(f"manifest {word}")] = word
        return digest_of(f"manifest {word}")

    def pull(self, engine, name):
        """Run `docker pull`. By digest, it sets a tag only if that is missing."""
        tag, _, digest = name.partition("@")
        word = self.published[digest] if digest else self.registry[full_name(name)]
        digest = digest_of(f"manifest {word}")
        is_dated = self._has_containerd or "@" in name
        image_id = digest if self._has_containerd else digest_of(f"id {word}")
        image = Image(word, image_id, 1.0, self.tick() if is_dated else None, digest)
        engine.add(name if "@" in name and engine.find(tag) else tag, image)
        self.tick()

    # --- the nodes ---

    @contextlib.asynccontextmanager
    async def open(self, node, request):
        """Respond for a node."""
        number = next(number for number in self.nodes if node_id(number) == node)
        engine, confined = self.nodes[number], request.project_images
        query = request.inspect_images or (confined and confined.query)
        if engine.error and (query or request.fetch_image or request.load_image):
            raise engine.error
        if query:
            look_up = self._resolve if query.in_registry else lambda one: self._inspect(engine, one)
            infos = [replace(look_up(one), index=i) for i, one in enumerate(query.images)]
            yield FakeRelay(infos, request)
        elif image := request.fetch_image or (confined and confined.fetch):
            yield FakeRelay(self._fetch(number, image), request)
        elif image := request.load_image:
            engine.add(image.reference, engine.images[image.image_id])
            engine.images[image.image_id].tagged_unix_s = self.made.clock.unix_s()
            yield FakeRelay([], request)
        else:
            async with self._open(node, request) as relay:
                yield relay

    def _inspect(self, engine, lookup):
        if (image := engine.find(lookup.image_id or lookup.reference)) is None:
            return ImageInfo()
        return ImageInfo(
            image_id=image.image_id,
            digests=(image.digest,) if image.digest else (),
            layers=(digest_of(image.word),),
            content_digest=digest_of(f"{image.word} {image.platforms}"),
            age_s=self._measure_age_s(image.created_unix_s),
            tag_age_s=image.tagged_unix_s and self._measure_age_s(image.tagged_unix_s),
        )

    def _measure_age_s(self, unix_s):
        return self.made.clock.unix_s() - unix_s

    def _resolve(self, lookup):
        self.registry_lookups.append(lookup.reference)
        digest = lookup.reference.partition("@")[2]
        word = (
            self.published.get(digest) if digest else self.registry.get(full_name(lookup.reference))
        )
        if word is None:
            return ImageInfo(problem="unauthorized")
        return ImageInfo(digests=(digest_of(f"manifest {word}"),))

    def _fetch(self, number, image):
        self.fetched.append((number, image))
        if number in self.fetch_scripts:
            return self.fetch_scripts[number](image)
        if self.nodes[number].find(image.reference) is None:
            if not self._resolve(image).digests:
                return [NotFound("manifest unknown", context={"image": image.reference})]
            self.pull(self.nodes[number], image.reference)
        if image.moves_tag:
            engine = self.nodes[number]
            engine.add(image.reference.partition("@")[0], pulled := engine.find(image.reference))
            pulled.tagged_unix_s = self.made.clock.unix_s()
        return []

    async def start(self, images, service="web"):
        """Run a task of a service's newest revision on some nodes, each with a named image."""
        revision = self.find_record(service).revision
        tasks = {
            n: replace(a_task(n, a_slot(n, service)), service_revision=revision) for n in images
        }
        await self.made.assign({number: [task] for number, task in tasks.items()})
        for number, name in images.items():
            image_id = self.nodes[number].find(name).image_id
            self.made.report(replace(running(tasks[number]), image_digest=image_id))
        self.made.lead()

    def set_platforms(self, *platforms):
        """Give the nodes these platforms; None: it has not reported one."""
        nodes = dict(self.made.observed.nodes)
        for number, name in enumerate(platforms, 1):
            info = replace(
                nodes[node_id(number)].info,
                platform=Platform(*(name or AMD).split("/")),
                engine_version="29" if name else "",
            )
            nodes[node_id(number)] = replace(nodes[node_id(number)], info=info)
        self.made.observed = replace(self.made.observed, nodes=nodes)
        self.made.lead()

    # --- the user's computer ---

    def work_on(self, number):
        """Run the next commands on a node, with its Docker; None: on a laptop without images."""
        self.laptop = self.nodes.get(number) or Engine()
        self.host = ClientHost(f"boot {number}", is_direct=True)
        nodes = dict(self.made.observed.nodes)
        for other in self.nodes:
            node = nodes[node_id(other)]
            nodes[node_id(other)] = replace(node, info=replace(node.info, boot_id=f"boot {other}"))
        self.made.observed = replace(self.made.observed, nodes=nodes)
        self.made.lead()

    def replace_docker(self, monkeypatch):
        """Let the command line use `laptop`."""
        for module in (deployment, pulling):
            monkeypatch.setattr(module, "read_host", lambda **_: self.host)
        monkeypatch.setattr(building, "build_image", self._run_build)
        monkeypatch.setattr(building, "fetch_engine_platform", lambda: self.laptop_platform)
        monkeypatch.setattr(building, "tag_image", lambda *_: None)
        monkeypatch.setattr(local_builds, "has_docker_command", lambda: self.has_docker)
        monkeypatch.setattr(local_builds, "inspect_local_images", self._inspect_local)
        monkeypatch.setattr(local_builds, "tag_image", self._tag_local)
        monkeypatch.setattr(local_builds, "push_image", self._push)
        monkeypatch.setattr(local_builds, "send_images", self._upload)

    def _run_build(self, call, *_):
        words = call.command
        platform = words[words.index("--platform") + 1] if "--platform" in words else ""
        if platform and not self.has_emulator:
            raise FailedPrecondition("building failed")
        self.built.append((call.image, platform or self.laptop_platform))
        self.build(self.laptop, call.image, self.checkout, tuple(self.built[-1][1].split(",")))

    def _inspect_local(self, names):
        if not self.has_docker:
            raise FailedPrecondition("there is no docker command")
        images = {}
        for name in names:
            if image := self.laptop.find(name):
                content = digest_of(f"{image.word} {image.platforms}")
                images[name] = LocalImage(
                    image.image_id,
                    image.digest,
                    content * self._has_containerd,
                    platforms=image.platforms,
                    content=content,
                    age_s=self._measure_age_s(image.tagged_unix_s or image.created_unix_s),
                )
        return images

    def _tag_local(self, image_id, name):
        self.laptop.add(name, self.laptop.images[image_id])
        self.laptop.images[image_id].tagged_unix_s = self.made.clock.unix_s()

    def _push(self, name, _):
        image = self.laptop.find(name)
        image.digest = self.publish(name, image.word)

    async def _upload(self, _client, images, _err, **_options):
        for name in images:
            for engine in self.nodes.values():
                engine.add(name, replace(self.laptop.find(name)))

    # --- commands ---

    async def write(self, **services):
        """Write the Compose file."""
        text = json.dumps({"name": "shop", "services": services})
        await asyncio.to_thread(self.file.write_text, text)

    async def run(self, *words):
        """Run a command, and return its exit status."""
        self.tick()
        status, _, self.err = await run_command(self.made, *words)
        return status

    async def up(self, *words, project="shop"):
        """Deploy, and return the content of each service, in the order of their names."""
        assert await self.run("up", "-d", "-p", project, *words) == 0, self.err
        return self.list_words(project)

    async def refuse(self, *words):
        """Deploy in vain, and return the error."""
        before = self.made.first.mirror.snapshot.services
        assert await self.run("up", "-d", *words) != 0
        assert self.made.first.mirror.snapshot.services == before
        return self.err

    async def deploy_without_identity(self):
        """Deploy as an earlier release did, when no registry confirmed the images."""
        for engine in self.nodes.values():
            engine.error = Unavailable("it is away")
        await self.up()
        for engine in self.nodes.values():
            engine.error = None

    async def down(self):
        """Remove the project, and then its record, as the leader does."""
        self.tick()
        await self.client.remove_project("shop")
        await self.made.write(Delete(project_key("shop")))

    def find_record(self, service="web", revision=0, project="shop"):
        """Return a revision of a service; 0: the newest."""
        snapshot, key = self.made.first.mirror.snapshot, ServiceKey(project, service)
        return snapshot.service_revision(key, revision) if revision else snapshot.services[key]

    def read_word(self, record):
        """Return the content that a new task of a revision gets; None: it depends on the node."""
        spec = record.spec
        if digest := spec.pinned_image.reference.partition("@")[2]:
            return self.published[digest]
        if (
            spec.pinned_image.reference == spec.task.container.image.reference
            and record.spare_image_name
        ):
            return None
        found = (engine.find(record.local_image_names[0]) for engine in self.nodes.values())
        return "+".join(sorted({image.word for image in found if image}))

    def list_words(self, project="shop"):
        """Return the content of each service, in the order of their names."""
        services = sorted(self.made.first.mirror.snapshot.services.items())
        return [self.read_word(record) for key, record in services if key.project == project]

    def keeps_tasks(self, revision, service="web"):
        """Return whether the containers of a revision go on running."""
        return self.find_record(service).spec.keeps_tasks_of(
            self.find_record(service, revision).spec
        )


@contextlib.asynccontextmanager
async def open_world(directory, monkeypatch, *, nodes=2, has_containerd=False):
    """Yield a world without images, whose commands run in a directory."""
    await asyncio.to_thread(monkeypatch.chdir, directory)
    monkeypatch.setenv("DOCKER_HOST", f"unix://{directory}/docker.sock")
    async with cluster() as made, made.client() as client:
        await with_nodes(made, nodes)
        world = World(made, client, directory, nodes, has_containerd=has_containerd)
        world.replace_docker(monkeypatch)
        yield world


def in_world(test):
    """Enter a test's fixture `world`, a context manager, since no fixture can be asynchronous."""

    @functools.wraps(test)
    async def run(world, **fixtures):
        async with world as opened:
            await test(opened, **fixtures)

    return run
