"""A short file that expands to a huge project is refused before it is written out."""

from __future__ import annotations

import pytest

from dray.compose import Loaded, LoadRequest, Rejected, load
from dray.compose.project import contradictions
from dray.compose.types import CONFIG_OR_SECRET_BYTES_MAX
from dray.convert.wire import CONTENT_BYTES_MAX
from dray.scheduler.commands.core.rules.checks import REPLICAS_MAX
from dray.scheduler.commands.core.rules.contents import CONTENTS_MAX
from dray.scheduler.commands.core.transaction import REVISION_COUNTERS_MAX
from tests.support.compose_cases.files import MemoryFiles

BIG = "x" * 512_000
FILES = {
    ".env": f"BIG={BIG}",
    "big": BIG.encode() * 2,
    "lines.env": "A=1\n" * 5000,
    "growing.env": "A=$BIG.\n" * 300,
}


def services(body: str, count: int = 300) -> str:
    """Return services of one body, in which `#` is the number and `@` the next one."""
    bodies = (body.replace("#", str(n)).replace("@", str(n + 1)) for n in range(count))
    return "services:\n" + "".join(f"  s{n}: {{image: x, {b}}}\n" for n, b in enumerate(bodies))


def loaded(text: str) -> Loaded | Rejected:
    """Load a file beside `FILES`."""
    return load(LoadRequest(("/shop/compose.yaml",)), MemoryFiles({"compose.yaml": text, **FILES}))


EXPANDING = {
    "port ranges": services("ports: ['10000-19999']"),
    "references": services("command: [$BIG.]"),
    "named in a list": services("environment: [BIG]"),
    "named in a mapping": services("environment: {BIG: }"),
    "build arguments": services("build: {args: [BIG]}"),
    "extends": services("extends: base") + "  base: {image: x, command: [$BIG]}",
    "pre_start": services(f"command: [$BIG], pre_start: [{'{command: a},' * 300}]", 1),
    "env file lines": services("env_file: lines.env"),
    "label file bytes": services("label_file: big"),
    "references in an env file": services("env_file: growing.env", 1),
    "secrets of a variable": "secrets:\n"
    + "".join(f"  c{n}: {{environment: BIG}}\n" for n in range(300)),
    "configs of a file": "configs:\n" + "".join(f"  c{n}: {{file: big}}\n" for n in range(600)),
}


@pytest.mark.slow
@pytest.mark.unmeasured
@pytest.mark.parametrize("text", EXPANDING.values(), ids=EXPANDING)
def test_a_file_that_expands_beyond_a_size_limit_is_rejected(text: str) -> None:
    """One problem names the limit."""
    result = loaded(text)
    assert isinstance(result, Rejected)
    (problem,) = result.problems
    assert "more than" in problem.message


def test_a_40_level_volumes_from_chain_loads_without_exponential_blowup() -> None:
    """Two ways to each of 40 levels are 2^40 paths."""
    text = services("volumes_from: [s@, 's@:ro']", 40) + "  s40: {image: x, volumes: [/a:/a]}"
    result = loaded(text)
    assert isinstance(result, Loaded)
    assert [mount.target for mount in result.project.services[0].task.container.mounts] == ["/a"]


def test_the_loader_enforces_the_clusters_replica_and_config_limits() -> None:
    """So `dray config -q` does, with file and line."""
    limits = (
        contradictions.REPLICAS_MAX,
        contradictions.CONFIGS_AND_SECRETS_MAX,
        contradictions.SERVICES_MAX,
    )
    assert limits == (REPLICAS_MAX, CONTENTS_MAX, REVISION_COUNTERS_MAX)
    assert CONFIG_OR_SECRET_BYTES_MAX == CONTENT_BYTES_MAX
    configs = "configs:\n" + "".join(f"  c{n}: {{content: a}}\n" for n in range(CONTENTS_MAX + 1))
    for text, path in (
        (services("deploy: {replicas: 100001}", 1), "services.s0.deploy.replicas"),
        (services("", 1) + configs, "configs"),
    ):
        result = loaded(text)
        assert isinstance(result, Loaded)
        assert [problem.path for problem in result.refusals] == [path]
