"""A long list of changed files becomes a few paths and lines, which still cover all of them."""

from hypothesis import given
from hypothesis import strategies as st

from dray.cluster.changed_files import PATHS_MAX, describe_discarded_files, summarize_paths
from dray.views import ChangedFiles

NAMES = st.sampled_from([*"abcdefghij", "a-b", "a.b"])
FILES = st.sets(st.lists(NAMES, max_size=3).map(lambda parts: "/".join(["", *parts, "file"])))


@given(FILES)
def test_each_file_is_named_or_in_a_named_directory(files):
    """A few files are all named themselves."""
    paths = summarize_paths(list(files))
    assert len(paths) <= PATHS_MAX
    directories = tuple(path for path in paths if path.endswith("/"))
    assert all(file in paths or file.startswith(directories) for file in files)
    assert len(files) > PATHS_MAX or paths == sorted(files)


def test_equal_replicas_share_a_line_and_unknown_ones_are_named():
    """A container without changed files is left out."""
    key, partial = ChangedFiles(("/key",), 1), ChangedFiles(("/a/",), 9, "too slow")
    found = {"a": key, "b": key, "c": ChangedFiles(), "d": partial, "e": ChangedFiles(problem="?")}
    assert describe_discarded_files(found.items()) == [
        "replacing a, b leaves behind 1 changed file outside the mounts: /key",
        "replacing d leaves behind 9 changed files outside the mounts: /a/; "
        "there may be more: too slow",
        "it is unknown whether replacing e leaves behind files outside the mounts: ?",
    ]


def test_the_containers_beyond_the_limit_are_counted():
    """The output stays short on a full node."""
    lines = describe_discarded_files((f"s{n}", ChangedFiles((f"/{n}",), 1)) for n in range(99))
    assert len(lines) == 21
    assert "s39 and 59 more" in lines[-1]
