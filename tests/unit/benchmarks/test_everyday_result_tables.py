"""The everyday benchmark merges runs of the same commit into one table."""

from __future__ import annotations

import json

from benchmarks.cluster.everyday.process_memory import pages_of
from benchmarks.cluster.everyday.results import Turn, merged, summarised, table
from benchmarks.support.summaries import NEVER


def turn(way: str, reachable_s: float, commit: str = "a1", row: str = "crash") -> Turn:
    """Return a turn of one figure."""
    return Turn(row, way, commit, 0.5, {"reachable_s": reachable_s})


def test_runs_round_trip_through_json() -> None:
    """What never came is null, and comes back as never."""
    for each in (turn("dray", 0.5), turn("swarm", NEVER)):
        text = json.dumps(each.as_json(), allow_nan=False)
        assert Turn.from_json(json.loads(text)) == each


def test_merging_drops_runs_of_older_commits_only_for_remeasured_systems() -> None:
    """Turns of other code go, but only for what was measured again."""
    before = [turn("dray", 1.0), turn("dray", 2.0, "old"), turn("swarm", 6.0, "old")]
    assert merged(before, [turn("dray", 3.0)]) == [
        turn("dray", 1.0),
        turn("swarm", 6.0, "old"),
        turn("dray", 3.0),
    ]


def test_the_table_shows_medians_never_and_blanks_for_unmeasured_systems() -> None:
    """A way that was not measured has an empty place; what never came is never."""
    found = summarised([turn("dray", 0.5), turn("dray", 0.7), turn("swarm", NEVER)])
    assert found["crash"]["dray"] == {"turns": 2, "reachable_s": {"median": 0.6, "worst": 0.7}}
    [_, _, line] = table(found).splitlines()
    assert line == "| a container is killed: reachable again by name | 0.6 |  | never |  |"


def test_drays_medians_have_their_ratio_to_swarms() -> None:
    """The engines alone have none."""
    turns = [turn("dray", 1.0), turn("encrypted", 3.0), turn("swarm", 2.0), turn("docker", 0.5)]
    assert table(summarised(turns)).endswith("| 1.0 (0.50x) | 3.0 (1.50x) | 2.0 | 0.5 |")


SMAPS = """\
55d0c0-55d0f0 r--p 00000000 fe:00 1234   /usr/bin/program
Size:                192 kB
Rss:                 100 kB
Anonymous:             0 kB
VmFlags: rd mr mw me sd
55d0f0-55d100 rw-p 00030000 fe:00 1234   /usr/bin/program
Rss:                  60 kB
Anonymous:            40 kB
7ffd00-7ffe00 rw-p 00000000 00:00 0      [stack]
Rss:                   8 kB
Anonymous:             8 kB
"""


def test_file_backed_pages_are_distinguished_from_private_pages() -> None:
    """What a process has written to is its own, though it came from a file."""
    own, files = pages_of(SMAPS)
    assert own == 48 * 1024
    assert sorted(files.values()) == [20 * 1024, 100 * 1024]
