"""Mistakes in Compose files, with their places."""

from __future__ import annotations

from typing import Final

__all__ = ["MISTAKES"]

_WEB: Final = "services:\n  web:\n    image: x\n"
# The file, then line, column and path of each problem that is told.
MISTAKES: Final[dict[str, tuple[str, ...]]] = {
    "misspelt key": ("services:\n  web:\n    imag: nginx\n", "3:5 services.web.imag"),
    "misspelt section": ("servces: {}\n", "1:1 servces"),
    "key in capitals": (_WEB + "    DNS: [1.1.1.1]\n", "4:5 services.web.DNS"),
    "hyphen for underscore": (_WEB + "    cap-add: [ALL]\n", "4:5 services.web.cap-add"),
    "unknown key": (_WEB + "    colour: red\n", "4:5 services.web.colour"),
    "service key at the top": ("image: nginx\n", "1:1 image"),
    "service at the top": ("web: {image: nginx}\n", "1:1 web"),
    "deploy key in the service": (_WEB + "    replicas: 2\n", "4:5 services.web.replicas"),
    "service key under deploy": (
        _WEB + "    deploy: {restart: always}\n",
        "4:14 services.web.deploy.restart",
    ),
    "service key among the services": (_WEB + "  ports: [80]\n", "4:10 services.ports"),
    "top key in the service": (_WEB + "    include: [a]\n", "4:5 services.web.include"),
    "misspelt deploy key": (
        _WEB + "    deploy: {replica: 2}\n",
        "4:14 services.web.deploy.replica",
    ),
    "misspelt resource key": (
        _WEB + "    deploy: {resources: {limit: {}}}\n",
        "4:26 services.web.deploy.resources.limit",
    ),
    "misspelt healthcheck key": (
        _WEB + "    healthcheck: {intervall: 3s}\n",
        "4:19 services.web.healthcheck.intervall",
    ),
    "misspelt port key": (_WEB + "    ports: [{targt: 80}]\n", "4:14 services.web.ports[0].targt"),
    "misspelt volume key": (
        _WEB + "    volumes: [{type: bind, src: /a, target: /b}]\n",
        "4:28 services.web.volumes[0].src",
    ),
    "misspelt network key": (
        "services: {a: {image: x}}\nnetworks: {n: {drver: bridge}}\n",
        "2:16 networks.n.drver",
    ),
    "misspelt dependency key": (
        _WEB + "    depends_on: {db: {conditions: service_healthy}}\n",
        "4:22 services.web.depends_on.db",
        "4:23 services.web.depends_on.db.conditions",
    ),
    "misspelt condition": (
        _WEB + "    depends_on: {db: {condition: service_healty}}\n",
        "4:34 services.web.depends_on.db.condition",
    ),
    "unknown order": (
        _WEB + "    deploy: {update_config: {order: start_first}}\n",
        "4:37 services.web.deploy.update_config.order",
    ),
    "unknown mount type": (
        _WEB + "    volumes: [{type: binds, target: /b}]\n",
        "4:22 services.web.volumes[0].type",
    ),
    "unknown cgroup": (_WEB + "    cgroup: hosts\n", "4:13 services.web.cgroup"),
    "unknown pull policy": (_WEB + "    pull_policy: sometimes\n", "4:18 services.web.pull_policy"),
    "container name of one letter": (
        _WEB + "    container_name: x\n",
        "4:21 services.web.container_name",
    ),
    "image is a number": ("services:\n  web:\n    image: 5\n", "3:12 services.web.image"),
    "image is a list": ("services:\n  web:\n    image: [a]\n", "3:12 services.web.image"),
    "image is nothing": ("services:\n  web:\n    image:\n", "3:11 services.web.image"),
    "environment is text": (_WEB + "    environment: A=b\n", "4:18 services.web.environment"),
    "environment holds a list": (
        _WEB + "    environment: {A: [1]}\n",
        "4:22 services.web.environment.A",
    ),
    "environment item is a mapping": (
        _WEB + "    environment:\n      - A: b\n",
        "5:9 services.web.environment[0]",
    ),
    "ports is text": (_WEB + "    ports: 80:80\n", "4:12 services.web.ports"),
    "ports is a mapping": (_WEB + "    ports: {80: 80}\n", "4:13"),
    "command is a mapping": (_WEB + "    command: {a: b}\n", "4:14 services.web.command"),
    "command item is a number": (
        _WEB + "    command: [sleep, 5]\n",
        "4:22 services.web.command[1]",
    ),
    "service is a list": ("services: {web: [a]}\n", "1:17 services.web"),
    "service is nothing": ("services: {web: }\n", "1:17 services.web"),
    "services is a list": ("services: [web]\n", "1:11 services"),
    "volumes is a list": ("services: {a: {image: x}}\nvolumes: [data]\n", "2:10 volumes"),
    "replicas is a word": (
        _WEB + "    deploy: {replicas: many}\n",
        "4:24 services.web.deploy.replicas",
    ),
    "replicas is a fraction": (
        _WEB + "    deploy: {replicas: 1.5}\n",
        "4:24 services.web.deploy.replicas",
    ),
    "privileged is a word": (_WEB + "    privileged: maybe\n", "4:17 services.web.privileged"),
    "privileged is a number": (_WEB + "    privileged: 1\n", "4:17 services.web.privileged"),
    "retries is negative": (
        _WEB + "    healthcheck: {test: a, retries: -1}\n",
        "4:37 services.web.healthcheck.retries",
    ),
    "percent above 100": (_WEB + "    cpu_percent: 120\n", "4:18 services.web.cpu_percent"),
    "score below -1000": (_WEB + "    oom_score_adj: -2000\n", "4:20 services.web.oom_score_adj"),
    "memory is not a size": (_WEB + "    mem_limit: lots\n", "4:16 services.web.mem_limit"),
    "memory of a limit is a number": (
        _WEB + "    deploy: {resources: {limits: {memory: 5}}}\n",
        "4:43 services.web.deploy.resources.limits.memory",
    ),
    "duration without a unit": (
        _WEB + "    stop_grace_period: '10'\n",
        "4:24 services.web.stop_grace_period",
    ),
    "duration is a number": (
        _WEB + "    stop_grace_period: 10\n",
        "4:24 services.web.stop_grace_period",
    ),
    "cpus is not a number": (_WEB + "    cpus: two\n", "4:11 services.web.cpus"),
    "ulimit without hard": (
        _WEB + "    ulimits: {nofile: {soft: 5}}\n",
        "4:23 services.web.ulimits.nofile",
    ),
    "device without capabilities": (
        "services:\n"
        "  web:\n"
        "    image: x\n"
        "    deploy: {resources: {reservations: {devices: [{count: 1}]}}}\n",
        "4:51 services.web.deploy.resources.reservations.devices[0]",
    ),
    "device with count and ids": (
        _WEB + "    gpus: [{count: 1, device_ids: ['0']}]\n",
        "4:23 services.web.gpus[0]",
    ),
    "duplicate key": (_WEB + "    image: y\n", "4:5"),
    "duplicate service": ("services:\n  a: {image: x}\n  a: {image: y}\n", "3:3"),
    "number as a key": ("services:\n  1: {image: x}\n", "2:3"),
    "service name with a space": ("services:\n  my web: {image: x}\n", "2:3 services.my web"),
    "duplicate in a list": (
        _WEB + "    security_opt: [a, a]\n",
        "4:23 services.web.security_opt[1]",
    ),
    "tab as indentation": ("services:\n\ta: {image: x}\n", "2:1"),
    "bracket left open": ("services: {a: {image: x}\n", "1:11"),
    "quote left open": ("services: {a: {image: 'x}}\n", "1:23"),
    "unknown anchor": ("services: {a: *b}\n", "1:15"),
    "merge of a text": ("services:\n  a:\n    <<: text\n    image: x\n", "3:9"),
    "not a mapping": ("- a\n", "1:1"),
    "empty file": ("# nothing\n", "1:1"),
    "empty document": ("---\n", "1:1"),
    "short port without a target": (_WEB + "    ports: ['80:']\n", "4:13 services.web.ports[0]"),
    "port above 65535": (_WEB + "    ports: ['70000:80']\n", "4:13 services.web.ports[0]"),
    "port is a word": (_WEB + "    ports: ['http:80']\n", "4:13 services.web.ports[0]"),
    "port of an unknown protocol": (
        _WEB + "    ports: ['53:53/dns']\n",
        "4:13 services.web.ports[0]",
    ),
    "port ranges of different lengths": (
        _WEB + "    ports: ['80-82:90-95']\n",
        "4:13 services.web.ports[0]",
    ),
    "port with a bad address": (
        _WEB + "    ports: ['1.2.3:80:80']\n",
        "4:13 services.web.ports[0]",
    ),
    "long port with a bad address": (
        _WEB + "    ports: [{target: 80, host_ip: here}]\n",
        "4:35 services.web.ports[0].host_ip",
    ),
    "long port without a target": (
        _WEB + "    ports: [{published: '80'}]\n",
        "4:13 services.web.ports[0]",
    ),
    "volume with an empty section": (
        _WEB + "    volumes: ['data::ro']\n",
        "4:15 services.web.volumes[0]",
    ),
    "volume with too many colons": (
        _WEB + "    volumes: ['data:/b:ro:x']\n",
        "4:15 services.web.volumes[0]",
    ),
    "bind without a source": (
        _WEB + "    volumes: [{type: bind, target: /b}]\n",
        "4:15 services.web.volumes[0]",
    ),
    "mount without a target": (
        _WEB + "    volumes: [{type: tmpfs}]\n",
        "4:15 services.web.volumes[0]",
    ),
    "two mounts on one path": (
        _WEB + "    tmpfs: /run\n    volumes: ['/a:/run']\n",
        "5:15 services.web.volumes[0]",
    ),
    "device with too many colons": (
        _WEB + "    devices: ['/a:/b:r:w']\n",
        "4:15 services.web.devices[0]",
    ),
    "host without an address": (_WEB + "    extra_hosts: [db]\n", "4:18 services.web.extra_hosts"),
    "command with an open quote": (_WEB + "    command: echo 'a\n", "4:14 services.web.command"),
    "unknown variable form": ("services:\n  web:\n    image: ${TAG\n", "3:12 services.web.image"),
    "variable name with a digit first": (
        "services:\n  web:\n    image: 'x:${1TAG}'\n",
        "3:12 services.web.image",
    ),
    "required variable": (
        "services:\n  web:\n    image: 'x:${TAG:?set the tag}'\n",
        "3:12 services.web.image",
    ),
    "required variable without a text": (
        "services:\n  web:\n    image: 'x:${TAG?}'\n",
        "3:12 services.web.image",
    ),
    "neither image nor build": ("services:\n  web:\n    restart: always\n", "2:3 services.web"),
    "undefined network": (
        _WEB + "    networks: [bak]\nnetworks: {back: }\n",
        "4:16 services.web.networks.bak",
    ),
    "undefined volume": (_WEB + "    volumes: ['data:/d']\n", "4:15 services.web.volumes[0]"),
    "undefined secret": (_WEB + "    secrets: [key]\n", "4:15 services.web.secrets[0]"),
    "undefined config": (_WEB + "    configs: [conf]\n", "4:15 services.web.configs[0]"),
    "undefined model": (_WEB + "    models: [llm]\n", "4:14 services.web.models.llm"),
    "undefined dependency": (
        "services:\n  web: {image: x, depends_on: [database]}\n  databse: {image: y}\n",
        "2:32 services.web.depends_on.database",
    ),
    "undefined service of a namespace": (
        _WEB + "    network_mode: service:db\n",
        "4:19 services.web.depends_on.db",
    ),
    "undefined link": (_WEB + "    links: ['db:data']\n", "4:12 services.web.depends_on.db"),
    "undefined build secret": (
        "services:\n  web:\n    build: {context: ., secrets: [key]}\n",
        "3:35 services.web.build.secrets[0]",
    ),
    "undefined build context": (
        "services:\n  web:\n    build: {context: ., additional_contexts: {b: 'service:base'}}\n",
        "3:50 services.web.build.additional_contexts.b",
    ),
    "dependency on itself": (_WEB + "    depends_on: [web]\n", "4:18 services.web.depends_on.web"),
    "dependency cycle": (
        "services:\n"
        "  a: {image: x, depends_on: [b]}\n"
        "  b: {image: x, depends_on: [c]}\n"
        "  c: {image: x, depends_on: [a]}\n",
        "4:30 services.c.depends_on.a",
    ),
    "network mode and networks": (
        _WEB + "    network_mode: host\n    networks: [default]\n",
        "4:19 services.web.network_mode",
        "5:16 services.web.networks.default",
    ),
    "scale against replicas": (
        _WEB + "    scale: 2\n    deploy: {replicas: 3}\n",
        "4:12 services.web.scale",
    ),
    "negative scale": (_WEB + "    scale: -1\n", "4:12 services.web.scale"),
    "memory twice": (
        "services:\n"
        "  web:\n"
        "    image: x\n"
        "    mem_limit: 1g\n"
        "    deploy: {resources: {limits: {memory: 2g}}}\n",
        "4:16 services.web.mem_limit",
    ),
    "health test without a kind": (
        _WEB + "    healthcheck: {test: [curl, localhost]}\n",
        "4:19 services.web.healthcheck.test",
    ),
    "two dockerfiles": (
        "services:\n  web:\n    build: {context: ., dockerfile: a, dockerfile_inline: FROM x}\n",
        "3:59 services.web.build.dockerfile_inline",
    ),
    "platform that is not built": (
        "services:\n"
        "  web:\n"
        "    image: x\n"
        "    platform: linux/arm64\n"
        "    build: {context: ., platforms: [linux/amd64]}\n",
        "5:25 services.web.build.platforms",
    ),
    "watch without a target": (
        _WEB + "    develop: {watch: [{path: ., action: sync}]}\n",
        "4:23 services.web.develop.watch[0]",
    ),
    "watch without an action": (
        _WEB + "    develop: {watch: [{path: .}]}\n",
        "4:23 services.web.develop.watch[0]",
    ),
    "secret without content": ("services: {a: {image: x}}\nsecrets: {s: {}}\n", "2:14 secrets.s"),
    "secret with two sources": (
        "services: {a: {image: x}}\nsecrets: {s: {file: a, environment: B}}\n",
        "2:24 secrets.s",
    ),
    "config without content": (
        "services: {a: {image: x}}\nconfigs: {c: {name: d}}\n",
        "2:14 configs.c",
    ),
    "external volume with a driver": (
        "services: {a: {image: x}}\nvolumes: {v: {external: true, driver: nfs}}\n",
        "2:31 volumes.v.driver",
    ),
    "external name twice": (
        "services: {a: {image: x}}\nnetworks: {n: {name: a, external: {name: b}}}\n",
        "2:42 networks.n.external.name",
    ),
    "model without a model": (
        "services: {a: {image: x}}\nmodels: {m: {context_size: 5}}\n",
        "2:13 models.m",
    ),
    "extends nothing that is there": (
        "services:\n  a: {image: x, extends: basis}\n  base: {image: x}\n",
        "2:26 services.a.extends",
    ),
    "extends itself": (_WEB + "    extends: web\n", "4:14 services.web.extends"),
    "extends a file that is not there": (
        _WEB + "    extends: {file: other.yaml, service: web}\n",
        "4:14 services.web.extends",
    ),
    "extends without a service": (
        _WEB + "    extends: {file: other.yaml}\n",
        "4:14 services.web.extends",
    ),
    "include of a file that is not there": (
        "include: [other.yaml]\nservices: {a: {image: x}}\n",
        "1:11 include[0]",
    ),
    "include of itself": (
        "include: [compose.yaml]\nservices: {a: {image: x}}\n",
        "1:11 include[0]",
    ),
    "include is text": ("include: other.yaml\n", "1:10 include"),
    "env file that is not there": (
        _WEB + "    env_file: app.env\n",
        "4:15 services.web.env_file[0]",
    ),
    "env file of an unknown format": (
        _WEB + "    env_file: [{path: bad.env, format: ini}]\n",
        "4:23 services.web.env_file[0]",
    ),
    "env file with a bad name": (_WEB + "    env_file: bad.env\n", "bad.env:2:1"),
    "label file that is not there": (
        _WEB + "    label_file: labels\n",
        "4:17 services.web.label_file[0]",
    ),
    "variable with a space behind its name": (
        _WEB + "    environment: ['A =b']\n",
        "4:18 services.web.environment",
    ),
    "mode that is not octal": (
        "services:\n"
        "  web:\n"
        "    image: x\n"
        "    secrets: [{source: s, mode: '9'}]\n"
        "secrets: {s: {file: a}}\n",
        "4:33 services.web.secrets[0].mode",
    ),
}
