"""Errors from different loader stages are reported together, each once."""

from __future__ import annotations

import pytest

from dray.compose import LoadRequest, Rejected, load
from tests.support.compose_cases.files import FOLDER, MemoryFiles

_EVERYTHING = """\
services:
  web:
    image: nginx
    prots:
      - "80:80"
    ports: ["99999:80"]
    restart: sometimes
    deploy:
      replicas: many
      resources:
        reservations:
          memory: 12x
    networks: [back]
    depends_on: [db]
"""

# Two mistakes, and where what is told starts; `web` is a service with an image.
_PAIRS: dict[str, tuple[str, list[str]]] = {
    "template, structure": (
        "    hostname: ${A\n    imag: x\n",
        ["4:15: services.web.hostname", "5:5: services.web.imag"],
    ),
    "cast, short syntax": (
        "    init: maybe\n    ports: ['x:80']\n",
        ["4:11: services.web.init", "5:13: services.web.ports[0]"],
    ),
    "structure, entry": (
        "    ports: [{target: 80, host_ip: here}]\n    dns: 5\n",
        ["4:35: services.web.ports[0].host_ip", "5:10: services.web.dns"],
    ),
    "short syntax, path": (
        "    devices: ['a:b:c:d']\n    volumes: [{type: bind, target: /b}]\n",
        ["4:15: services.web.devices[0]", "5:15: services.web.volumes[0]"],
    ),
    "structure, printed shape": (
        "    mem_limit: 12x\n    tty: [x]\n",
        ["4:16: services.web.mem_limit", "5:10: services.web.tty"],
    ),
    "printed shape, reference": (
        "    stop_grace_period: soon\n    networks: [back]\n",
        ["4:24: services.web.stop_grace_period", "5:16: services.web.networks.back"],
    ),
    "reference, env file": (
        "    env_file: none.env\n    depends_on: [db]\n",
        ["4:15: services.web.env_file[0]", "5:18: services.web.depends_on.db"],
    ),
    "extends, reference": (
        "    extends: {file: none.yaml, service: x}\n    secrets: [key]\n",
        ["4:14: services.web.extends", "5:15: services.web.secrets[0]"],
    ),
    "structure, conversion": (
        "    restart: sometimes\n    tty: [x]\n",
        ["4:14: services.web.restart", "5:10: services.web.tty"],
    ),
    "items of one list": (
        "    volumes: [5, 'data::b', 'data:/d']\n    links: [db]\n",
        [
            "4:15: services.web.volumes[0]",
            "4:18: services.web.volumes[1]",
            "4:29: services.web.volumes[2]",
            "5:12: services.web.depends_on.db",
        ],
    ),
    "x-dray, reference": (
        "    x-dray: {prioriti: 7}\n    models: [llm]\n",
        ["4:24: services.web.x-dray.prioriti", "5:14: services.web.models.llm"],
    ),
}

# A mistake whose consequences are no mistakes of their own: only one line is told.
_NO_FOLLOWERS: dict[str, str] = {
    "misspelt image": "services:\n  web: {imag: x}\n",
    "image that is no text": "services:\n  web: {image: [x]}\n",
    "image without its variable": "services:\n  web: {image: '${TAG:?}'}\n",
    "service that is no mapping": "services:\n  db: 5\n  web: {image: x, depends_on: [db]}\n",
    "misspelt section": "services:\n  web: {image: x, networks: [a]}\nnetwroks: {a: }\n",
    "volumes that are no mapping": "services:\n  web: {image: x, volumes: ['d1:/a']}\nvolumes: 5\n",
    "network that is a number": "services:\n  web: {image: x, networks: [a]}\nnetworks: {a: 5}\n",
    "secret without content": "services:\n  web: {image: x, secrets: [a]}\nsecrets: {a: {}}\n",
    "base that is not there": "services:\n  web: {extends: base}\n",
    "base with a mistake": "services:\n  a: {image: 5}\n  web: {extends: a}\n",
    "other file that is not there": (
        "include: [other.yaml]\nservices:\n  web: {image: x, depends_on: [db], networks: [a]}\n"
    ),
    "target that is not a number": "services:\n  web: {image: x, ports: [{target: many}]}\n",
    "test whose first word is refused": (
        "services:\n  web: {image: x, healthcheck: {test: [[CMD], x]}}\n"
    ),
    "what aliases repeat": (
        "x-a: &a {cpus: lots}\nservices:\n  a: {image: x, <<: *a}\n  b: {image: y, <<: *a}\n"
    ),
    "what services extend": (
        "services:\n  a: {image: x, prots: []}\n  b: {extends: a}\n  c: {extends: b}\n"
    ),
}


def _told(text: str) -> list[str]:
    result = load(LoadRequest((f"{FOLDER}/compose.yaml",)), MemoryFiles({"compose.yaml": text}))
    assert isinstance(result, Rejected), "the files were taken"
    return [str(each).removeprefix(f"{FOLDER}/compose.yaml:") for each in result.problems]


def test_errors_of_all_stages_are_reported_at_once(check_text) -> None:
    """Structure, syntaxes, sizes, references and conversion: each mistake once, by place."""
    told = _told(_EVERYTHING)
    assert [each.split(": ")[0] for each in told] == [
        "4:5",
        "6:13",
        "7:14",
        "9:17",
        "12:19",
        "13:16",
        "14:18",
    ]
    check_text(told)


@pytest.mark.parametrize(("lines", "starts"), _PAIRS.values(), ids=list(_PAIRS))
def test_an_error_in_one_stage_does_not_skip_later_stages(lines: str, starts: list[str]) -> None:
    """A stage that refuses something does not keep a later one from looking at the rest."""
    told = _told(f"services:\n  web:\n    image: nginx\n{lines}")
    assert [": ".join(each.split(": ")[:2]) for each in told] == starts


@pytest.mark.parametrize("text", _NO_FOLLOWERS.values(), ids=list(_NO_FOLLOWERS))
def test_an_invalid_value_gives_one_error_without_cascading_errors(text: str) -> None:
    """What was refused is neither missing nor undefined."""
    told = _told(text)
    assert len(told) == 1, "\n".join(told)


def test_errors_in_base_and_override_files_are_both_reported() -> None:
    """A mistake in one file does not hide those of the next."""
    files = MemoryFiles(
        {
            "a.yaml": "services:\n  web: {image: x, ports: ['x:80']}\n",
            "b.yaml": "services:\n  web: {ports: ['81:81', 'y:80'], cpus: lots}\n",
        }
    )
    result = load(LoadRequest((f"{FOLDER}/a.yaml", f"{FOLDER}/b.yaml")), files)
    assert isinstance(result, Rejected)
    assert [(str(each.position), each.path) for each in result.problems] == [
        ("/shop/a.yaml:2:27", "services.web.ports[0]"),
        ("/shop/b.yaml:2:26", "services.web.ports[2]"),
        ("/shop/b.yaml:2:41", "services.web.cpus"),
    ]


def test_extending_an_empty_service_reports_the_missing_image() -> None:
    """What is missing is told when there is no mistake that explains it."""
    files = MemoryFiles(
        {
            "compose.yaml": "services:\n  web: {extends: {file: base.yaml, service: a}}\n",
            "base.yaml": "services:\n  a:\n",
        }
    )
    result = load(LoadRequest((f"{FOLDER}/compose.yaml",)), files)
    assert isinstance(result, Rejected)
    assert [each.message for each in result.problems] == ["has neither an image nor a build"]
