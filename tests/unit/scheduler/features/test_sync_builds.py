"""What a sync's build reads, and what is kept of its log."""

import random

import pytest

from dray.cluster.commit_builds import DIRECTORY_MODE, SUBMODULE_MODE, TreeEntry
from dray.compose import Build, Loaded
from dray.deploy.images.build_steps import describe_build_step
from dray.errors import FailedPrecondition
from dray.model import ProjectSpec
from dray.scheduler.features.projects.compose.bundle import ComposeBundle
from dray.scheduler.features.projects.compose.conversion import convert_bundle
from dray.scheduler.features.sync.archive import check_entries
from dray.scheduler.features.sync.core.build_log import BuildLog
from dray.scheduler.features.sync.git import GitLimits
from dray.utils.ignore_patterns import matches_patterns, parse_ignore_file
from dray.views import ProjectFile

DOCKERFILE = {"app/Dockerfile": "FROM scratch"}


def describe(build, files, submodules=(), top=""):
    """Return the build of a commit's only service."""
    files = {"compose.yaml": f"services: {{web: {{build: {build}}}}}\n{top}", **files}
    entries = [TreeEntry(path, "100644", text) for path, text in files.items()]
    bundle = ComposeBundle(
        [ProjectFile(path, text.encode()) for path, text in files.items()],
        project_name="shop",
        omitted=dict.fromkeys(submodules, "is a git submodule"),
        entries=[*entries, *(TreeEntry(path, SUBMODULE_MODE) for path in submodules)],
    )
    return convert_bundle(bundle, ProjectSpec).builds[0]


def list_paths(build):
    """Return the entries of a build; a directory ends in a slash."""
    return [entry.path + "/" * (entry.mode == DIRECTORY_MODE) for entry in build.entries]


@pytest.mark.parametrize(
    ("text", "path", "is_ignored"),
    [
        ("*.md", "text/a.md", False),
        ("**/*.md", "text/a.md", True),
        ("**.md", "text/a.md", True),
        ("text/**.md", "text/a.md", False),
        ("\ufeff/text/\r\n", "text/a.md", True),
        ("*\n! text", "text/a.md", False),
        ("#a", "#a", False),
        (r"\#a", "#a", True),
    ],
)
def test_an_ignore_file_has_dockers_meaning(text, path, is_ignored):
    """A file that is ignored by mistake would be missing from the image."""
    assert matches_patterns(path, parse_ignore_file(text)) is is_ignored


def test_a_context_keeps_the_directories_of_ignored_files_and_obeys_its_dockerfiles_own_list():
    """That list takes the place of the context's."""
    files = {**DOCKERFILE, "app/logs/old": "", "app/tmp/a": "", "app/.dockerignore": "logs/*\ntmp"}
    kept = ["app/", "app/.dockerignore", "app/Dockerfile", "app/logs/"]
    assert list_paths(describe("app", files)) == kept
    files["app/Dockerfile.dockerignore"] = "logs"
    assert "app/tmp/a" in list_paths(describe("app", files))


def test_a_build_whose_dockerfile_is_unknown_depends_on_the_whole_commit():
    """It may be behind a link."""
    assert list_paths(describe("app", {"app/a": "", "b": ""})) == ["app/a", "b", "compose.yaml"]


@pytest.mark.parametrize("name", ["Dockerfile", "dockerfile"])
def test_a_build_follows_a_base_that_is_refreshed(name):
    """If its Dockerfile is unknown, any other build may be its base."""
    other = "  zero: {build: {context: zero, pull: true}, image: base}"
    files = {"compose.yaml": f"services:\n  web: {{build: app}}\n{other}"}
    build = describe("", files | {f"app/{name}": "FROM base", "zero/Dockerfile": "FROM debian"})
    assert (build.bases, build.is_refreshed) == (("zero",), True)


def test_a_forced_run_builds_a_remote_context_again():
    """No commit shows that it has changed."""
    assert describe("'https://git.example/app.git#main'", {}).is_refreshed
    assert not describe("app", DOCKERFILE).is_refreshed


@pytest.mark.parametrize("policy", ["missing", "never", "build"])
def test_an_image_that_may_not_be_pulled_is_built(policy):
    """As with Compose."""
    build = describe(f"app, image: team/web, pull_policy: {policy}", DOCKERFILE)
    assert build.may_pull is (policy == "missing")


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_a_node_hides_the_values_of_encrypted_env_files(is_encrypted):
    """BuildKit prints arguments of any name, and viewers read the log."""
    options = {"args": {"LICENSE": "id=0f3a9c", "CODE": None}, "dockerfile_inline": "RUN a b77e21"}
    variables = {"A": "0f3a9c", "CODE": "c41d08", "B": "b77e21", "UNUSED": "d90d90"}
    config = {"services": {"web": {}}}
    loaded = Loaded(
        ProjectSpec("shop"), config, has_encrypted_variables=is_encrypted, variables=variables
    )
    step = describe_build_step(loaded, Build("web", "web", options))
    hidden = {variable.value for variable in step.variables}
    assert hidden == ({b"0f3a9c", b"c41d08", b"b77e21"} if is_encrypted else set())


@pytest.mark.parametrize("source", ["file: key", "environment: KEY"])
def test_a_new_value_of_a_secret_changes_the_digest(source):
    """The secret is outside the context."""
    build, top = "{context: app, secrets: [key]}", f"secrets: {{key: {{{source}}}}}"
    commits = ({**DOCKERFILE, "key": value, ".env": f"KEY={value}"} for value in "121")
    first, second, third = (describe(build, files, top=top).digest for files in commits)
    assert first == third != second


@pytest.mark.parametrize("context", ["app", "app/vendor/inner"])
def test_a_submodule_is_refused_unless_it_is_ignored(context):
    """The context may have it, or be inside it."""
    with pytest.raises(FailedPrecondition, match=r"app/vendor .* is a git submodule"):
        check_entries(describe(context, DOCKERFILE, ["app/vendor"]).entries, GitLimits())
    ignored = describe("app", {**DOCKERFILE, "app/.dockerignore": "vendor"}, ["app/vendor"])
    assert "app/vendor" not in list_paths(ignored)


def test_a_long_log_keeps_its_end_and_a_reader_continues_in_the_stored_one():
    """A reader is told of a gap, and the cursor of another build means the start."""
    log, noise = BuildLog(5.0), random.Random(1)
    early = log.read("")[1]
    for _ in range(5_000):
        log.append(noise.randbytes(40).hex())
    cursor = log.read("")[1]
    log.append("last")
    record = log.to_record()
    assert len(log.text) <= 200_000
    assert len(record.compressed) <= 24_576
    stored = BuildLog.from_record(record)
    assert stored.read(cursor)[0] == "last\n"
    assert stored.read(early)[0].startswith("dray: earlier lines were dropped\n")
    assert BuildLog(6.0, text="new\n").read(cursor)[0] == "new\n"
