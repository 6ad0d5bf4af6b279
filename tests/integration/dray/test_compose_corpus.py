"""The loader agrees with the official one on the large corpus of real files, and is fast.

The corpus is no part of the repository; it is looked for beside it.
"""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any, Final

import pytest

from dray.compose import LoadRequest, Rejected
from dray.compose.canonical.shape import json_view
from dray.compose.parse.tree import strip_marks
from dray.files import DiskFiles
from tests.support.compose_cases.files import canonicalise

_CORPUS: Final = Path(__file__).parents[4] / "shared" / "compose"
_SECONDS_MAX: Final = 5.0
# Cases whose expected output was made without the folder's own .env, which the specification and
# the corpus' own description say is loaded. Each differs in these variables only.
_WITHOUT_ENV_FILE: Final = {
    "awesome-compose/postgresql-pgadmin/compose.yaml",
    "compose-go/cli/testdata/env-file/compose-with-env-files.yaml",
    "compose-go/cli/testdata/simple/compose-with-variables.yaml",
    "docker-compose-e2e/fixtures/dotenv/development/compose.yaml",
    "docker-compose-e2e/fixtures/nested/compose.yaml",
}
# Refused by the official library alone, taken by the official tool: it adds env_file's raw format,
# which the specification has.
_RAW_ENV_FILE: Final = {"docker-compose-e2e/testdata/TestRawEnvFile/compose.yaml"}

pytestmark = pytest.mark.skipif(not _CORPUS.is_dir(), reason="the corpus is not beside the tree")


def _cases(verdict: str) -> list[str]:
    if not _CORPUS.is_dir():
        return []
    cases = json.loads((_CORPUS / "cases.json").read_text())
    return [case["file"] for case in cases if case["verdict"] == verdict]


def _load(file: str, **options: Any) -> Any:
    request = LoadRequest(
        (str(_CORPUS / "cases" / file),), project_name="sample", profiles=("*",), **options
    )
    return canonicalise(request, DiskFiles())


def _with_root(value: Any) -> Any:
    text = json.dumps(strip_marks(value), ensure_ascii=False)
    return json.loads(text.replace(str(_CORPUS / "cases"), "${ROOT}"))


def test_files_that_the_official_loader_accepts_give_the_same_config() -> None:
    """Every file that the official loader takes comes out the same."""
    differing = []
    for file in _cases("accept"):
        expected = json.loads((_CORPUS / "expected" / f"{file}.json").read_text())
        options = {"env_files": ()} if file in _WITHOUT_ENV_FILE else {}
        result = _load(file, **options)
        assert not isinstance(result, Rejected), (file, *map(str, result.problems))
        if _with_root(json_view(result.config)) != expected:
            differing.append(file)
    assert not differing
    assert len(_cases("accept")) == 208


def test_files_that_the_official_loader_rejects_are_rejected_with_positions() -> None:
    """Every file that it refuses is refused, with the cause and its place."""
    refused = set(_cases("reject")) - _RAW_ENV_FILE
    for file in sorted(refused):
        result = _load(file)
        assert isinstance(result, Rejected), file
        assert all(problem.message for problem in result.problems)
        assert all(problem.position for problem in result.problems), file
    assert len(refused) == 24


def test_loading_the_whole_corpus_stays_within_the_cpu_time_limit() -> None:
    """All files together load within the stated time."""
    files = _cases("accept") + _cases("reject")
    started = time.process_time()
    for file in files:
        _load(file)
    assert time.process_time() - started < _SECONDS_MAX
