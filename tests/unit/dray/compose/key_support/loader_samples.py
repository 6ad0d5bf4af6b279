"""Sample values of the Compose keys that the loader applies."""

from __future__ import annotations

from collections.abc import Mapping
from types import SimpleNamespace
from typing import Final

from dray.compose import Loaded, LoadRequest, load
from tests.support.compose_cases.files import FOLDER, MemoryFiles
from tests.support.fakes.sops import encrypt

_Files = Mapping[str, str]
_WEB: Final = "services: {web: {image: x}}\n"


def _web(more: str) -> str:
    return f"services: {{web: {{image: x, {more}}}}}\n"


def _config(kind: str, more: str) -> str:
    return f"{_web(f'{kind}: [a]')}{kind}: {{a: {{{more}}}}}\n"


_BASE: Final = {"base.yaml": "services: {base: {image: y}, web: {image: z}}\n"}
_ENV: Final = {"a.env": "A=1\n", "b.env": "A=$$B\n", "w.env": "W=1\n"}

# path: (the files without the key, the files with it)
EFFECTS: Final[dict[str, tuple[_Files | str, _Files | str]]] = {
    "secrets.*.x-dray.command": (
        _config("secrets", "file: a.env"),
        _config("secrets", "file: a.env, x-dray: {command: [echo, x]}"),
    ),
    **{  # without the key, this file is refused
        f"{kind}.*.x-dray.decrypt": (
            _config(kind, "file: a.env"),
            {
                "compose.yaml": _config(kind, "file: a.env, x-dray: {decrypt: false}"),
                "a.env": encrypt("A=1\n"),
            },
        )
        for kind in ("configs", "secrets")
    },
    "name": (_WEB, f"name: other\n{_WEB}"),
    "include": (_WEB, {"compose.yaml": f"include: [other.yaml]\n{_WEB}"}),
    "include[].path": (_WEB, {"compose.yaml": f"include: [{{path: other.yaml}}]\n{_WEB}"}),
    "include[].env_file": (
        {"compose.yaml": f"include: [{{path: w.yaml, env_file: none.env}}]\n{_WEB}"},
        {"compose.yaml": f"include: [{{path: w.yaml, env_file: w.env}}]\n{_WEB}"},
    ),
    "include[].project_directory": (
        {"compose.yaml": f"include: [{{path: sub/b.yaml}}]\n{_WEB}"},
        {"compose.yaml": f"include: [{{path: sub/b.yaml, project_directory: .}}]\n{_WEB}"},
    ),
    "services": (_WEB, _web("user: '5'")),
    "services.*": (_WEB, "services: {web: {image: x}, db: {image: x}}\n"),
    "services.*.extends": (_WEB, "services: {b: {image: y, user: '5'}, web: {extends: b}}\n"),
    "services.*.extends.service": (
        "services: {b: {image: y}, c: {image: z}, web: {extends: {service: b}}}\n",
        "services: {b: {image: y}, c: {image: z}, web: {extends: {service: c}}}\n",
    ),
    "services.*.extends.file": (
        "services: {base: {image: x}, web: {extends: {service: base}}}\n",
        "services: {base: {image: x}, web: {extends: {service: base, file: base.yaml}}}\n",
    ),
    "services.*.profiles": (
        "services: {web: {image: x}, db: {image: x}}\n",
        "services: {web: {image: x}, db: {image: x, profiles: [other]}}\n",
    ),
    "services.*.label_file": (_WEB, _web("label_file: [a.env]")),
    "services.*.env_file": (_WEB, _web("env_file: [a.env]")),
    "services.*.env_file[].path": (
        _web("env_file: [{path: a.env}]"),
        _web("env_file: [{path: w.env}]"),
    ),
    "services.*.env_file[].required": (
        _WEB,
        _web("env_file: [{path: a.env}, {path: none.env, required: false}]"),
    ),
    "services.*.env_file[].format": (
        _web("env_file: [{path: b.env}]"),
        _web("env_file: [{path: b.env, format: raw}]"),
    ),
    "services.*.networks": (_WEB, f"{_web('networks: [a]')}networks: {{a: }}\n"),
    "services.*.ports": (_WEB, _web("ports: ['80:80']")),
    "services.*.volumes": (_WEB, _web("volumes: ['/a:/a']")),
    "jobs": (_WEB, f"{_WEB}jobs: {{dump: {{image: x}}}}\n"),
    "jobs.*": (
        "jobs: {dump: {image: x}}\n",
        "jobs: {dump: {image: x}, load: {image: x}}\n",
    ),
    **dict.fromkeys(
        ("jobs.*.triggers", "jobs.*.triggers.schedule"),
        (
            "jobs: {dump: {image: x}}\n",
            "jobs: {dump: {image: x, triggers: {schedule: '@daily'}}}\n",
        ),
    ),
    "networks": (
        _web("networks: [a]") + "networks: {a: }\n",
        _web("networks: [b]") + "networks: {b: }\n",
    ),
    "networks.*": (
        f"{_web('networks: [a]')}networks: {{a: }}\n",
        f"{_web('networks: [a]')}networks: {{a: , b: {{internal: true}}}}\n",
    ),
    "volumes": (_WEB, f"{_web('volumes: [a:/a]')}volumes: {{a: }}\n"),
    "volumes.*": (
        f"{_web('volumes: [a:/a]')}volumes: {{a: }}\n",
        f"{_web('volumes: [b:/a]')}volumes: {{b: }}\n",
    ),
    "configs": (_WEB, _config("configs", "content: a")),
    "configs.*": (_WEB, _config("configs", "content: a")),
    "secrets": (_WEB, _config("secrets", "file: ./a.env")),
    "secrets.*": (_WEB, _config("secrets", "file: ./a.env")),
    **{
        f"{kind}.*.external.name": (
            f"{_web(use)}{kind}: {{a: {{external: true}}}}\n",
            f"{_web(use)}{kind}: {{a: {{external: {{name: other}}}}}}\n",
        )
        for kind, use in (
            ("networks", "networks: [a]"),
            ("volumes", "volumes: [a:/a]"),
            ("configs", "configs: [a]"),
            ("secrets", "secrets: [a]"),
        )
    },
    **{
        f"{kind}.*.{key}": (_config(kind, one), _config(kind, other))
        for kind in ("configs", "secrets")
        for key, one, other in (
            ("content", "content: a", "content: b"),
            ("environment", "environment: A", "environment: B"),
            ("file", "file: ./a.env", "file: ./w.env"),
        )
        if (kind, key) != ("secrets", "content")
    },
    "x-dray": (_WEB, f"x-dray: {{labels: {{a: b}}}}\n{_WEB}"),
    "services.*.x-dray": (_WEB, _web("x-dray: {policy: spread}")),
}
# What the official tool prints and no file may say; and a number that has one value.
UNSAYABLE: Final = {"secrets.*.content", "x-dray.version"}


def _loaded(files: _Files | str, name: str = "compose.yaml") -> Loaded:
    given = {
        "other.yaml": "services: {db: {image: x}}\n",
        "w.yaml": "services: {db: {image: 'x:${W:-0}'}}\n",
        "none.env": "",
        "sub/b.yaml": "services: {db: {image: x, env_file: c.env}}\n",
        "sub/c.env": "C=1\n",
        "c.env": "C=2\n",
        **_BASE,
        **_ENV,
        **({name: files} if isinstance(files, str) else files),
    }
    if "required: false" in str(files):
        del given["none.env"]
    request = LoadRequest(
        (f"{FOLDER}/{name}",), project_name=None, environment=(("A", "a"), ("B", "b"))
    )
    resolver = SimpleNamespace(allows_commands=True, run_command=lambda *_: b"x")
    result = load(request, MemoryFiles(given), resolver)
    assert isinstance(result, Loaded), "\n".join(map(str, result.problems))
    return result
