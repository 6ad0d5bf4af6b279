"""A change of a file does what `develop.watch` says, and nothing else."""

from __future__ import annotations

import io
from types import SimpleNamespace
from typing import Any

import pytest

from dray.cli.workflows.file_sync import loop
from dray.cli.workflows.file_sync.containers import ContainerSync, _split_removals_around_copy
from dray.cli.workflows.file_sync.core import (
    WatchActions,
    WatchRule,
    parse_watch_rules,
    plan_actions,
)
from dray.errors import Unavailable
from dray.views import SlotState, TaskTarget
from tests.support.builders import a_slot, task_id

IGNORED = ("node_modules/", "**/*.log", "!keep.log")
SOURCE = WatchRule("web", "/shop/src", "sync", "/app/src", IGNORED)


@pytest.mark.parametrize(
    ("path", "is_taken"),
    [
        ("/shop/src/a.py", True),
        ("/shop/src", True),
        ("/shop/src2/a.py", False),
        ("/shop/src/node_modules/x/y.js", False),
        ("/shop/src/lib/node_modules/y.js", True),
        ("/shop/src/deep/er/a.log", False),
        ("/shop/src/keep.log", True),
    ],
)
def test_watch_ignore_patterns_follow_dockerignore_rules(path: str, *, is_taken: bool) -> None:
    """Relative to what is watched; the last pattern that matches decides."""
    assert SOURCE.applies_to(path) is is_taken


def test_a_watch_rule_matches_only_included_paths() -> None:
    """Also in folders below."""
    rule = WatchRule("web", "/shop", "sync", "/app", include=("src/**/*.p[yx]",))
    assert rule.applies_to("/shop/src/a/b.py")
    assert not rule.applies_to("/shop/src/a/b.js")


def test_file_changes_map_to_actions_per_service() -> None:
    """Of each service; files keep their places below the target."""
    rules = (
        SOURCE,
        WatchRule("web", "/shop/package.json", "rebuild"),
        WatchRule("proxy", "/shop/nginx.conf", "sync+restart", "/etc/nginx.conf"),
        WatchRule(
            "proxy",
            "/shop/certs",
            "sync+exec",
            "/certs",
            post_sync_command=("nginx", "-s", "reload"),
        ),
    )
    assert plan_actions({"/shop/src/a/b.py": True, "/shop/src/old.py": False}, rules) == {
        "web": WatchActions(
            files_to_copy={"/app/src/a/b.py": "/shop/src/a/b.py"},
            paths_to_remove={"/app/src/old.py"},
        )
    }
    changes = dict.fromkeys(("/shop/package.json", "/shop/nginx.conf", "/shop/certs/k"), True)
    found = plan_actions(changes, rules)
    assert found["web"].needs_rebuild
    assert found["proxy"].needs_redeploy
    assert found["proxy"].files_to_copy == {"/certs/k": "/shop/certs/k"}
    assert found["proxy"].user_by_command == {("nginx", "-s", "reload"): ""}


def test_sync_never_deletes_a_mount_point_or_its_parents() -> None:
    """Nor all that was copied, when the watched folder is away: a branch may lack it."""
    rules = (WatchRule("web", "/shop", "sync", "/app", mount_targets=("/app/public/uploads",)),)
    gone = dict.fromkeys(
        ("/shop", "/shop/public", "/shop/public/uploads", "/shop/public/uploads/a", "/shop/b"),
        False,
    )
    assert plan_actions(gone, rules)["web"].paths_to_remove == {"/app/public/uploads/a", "/app/b"}


def test_watch_rules_are_parsed_for_the_selected_services() -> None:
    """Of the services that are named, or of all that have any."""
    watch = [{"path": "/shop/src", "action": "sync", "target": "/app", "initial_sync": True}]
    web = {"develop": {"watch": watch}, "volumes": [{"type": "volume", "target": "/data"}]}
    config = {"services": {"web": web, "db": {"image": "a"}}}
    rule = WatchRule(
        "web", "/shop/src", "sync", "/app", initial_sync=True, mount_targets=("/data",)
    )
    assert parse_watch_rules(config) == (rule,)
    assert parse_watch_rules(config, ["db"]) == ()


class Copying:
    """A cluster with one container, which takes files when it `is_there`."""

    def __init__(self) -> None:
        self.is_there = True
        self.taken: list[tuple[object, int]] = []

    async def list_tasks(self, project, services):
        """Return the container's task."""
        observed = SimpleNamespace(attempt=1)
        task = SimpleNamespace(
            state=SlotState.RUNNING, task_id=task_id(1), observed=observed, slot=a_slot(1)
        )
        return SimpleNamespace(tasks=[task])

    async def copy_to_task(self, options, archive):
        """Take an archive."""
        if not self.is_there:
            raise Unavailable("the node is away")
        self.taken.append((options.target, len([piece async for piece in archive])))


async def test_a_container_gets_missed_changes_at_the_next_poll() -> None:
    """With the next look, and is told about once; then only changes."""
    client: Any = Copying()
    said: list[str] = []
    work = {"web": WatchActions(files_to_copy={"/app/page": __file__})}
    containers = ContainerSync("shop", said.append)
    for is_there, news in ((True, work), (False, work), (False, {}), (True, {}), (True, {})):
        client.is_there = is_there
        containers.record_changes(news)
        await containers.sync_containers(client, news)
    assert client.taken == [(TaskTarget(task_id(1), "shop"), 1)] * 2
    updated = "web.1: test_file_sync.py updated"
    assert said == [updated, "web.1: the node is away", updated]


def test_a_path_that_changed_type_is_removed_before_the_copy() -> None:
    """A directory became a file and a file a directory; other removals follow the copy."""
    work = WatchActions(files_to_copy={"/app/a": "a", "/app/b/new": "new", "/app/c": "c"})
    work.paths_to_remove = {"/app/a/old", "/app/b", "/app/d"}
    assert _split_removals_around_copy(work) == ({"/app/a", "/app/b"}, {"/app/a/old", "/app/d"})


def test_ctrl_c_during_a_sync_exits_0(monkeypatch: pytest.MonkeyPatch) -> None:
    """A sync runs at every poll, so the exit status must not depend on the moment."""

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(loop, "_apply_actions", interrupt)
    context = SimpleNamespace(err=io.StringIO())
    assert loop.watch_files(None, context, "shop", (SOURCE,), None) == 0


def test_ctrl_c_during_a_deployment_warns_and_exits_130(monkeypatch: pytest.MonkeyPatch) -> None:
    """Whether the new containers work is not known yet."""

    def deploy(*_: object) -> int:
        raise KeyboardInterrupt

    rule = WatchRule("web", "/shop/src", "rebuild")
    monkeypatch.setattr(loop, "_watch_paths", lambda _: [{"/shop/src/a.py": True}])
    warnings = []
    context = SimpleNamespace(err=io.StringIO(), warn=warnings.append)
    assert loop.watch_files(SimpleNamespace(scales=[]), context, "shop", (rule,), deploy) == 130
    assert len(warnings) == 1
