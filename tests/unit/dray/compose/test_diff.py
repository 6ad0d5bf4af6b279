"""A diff finds the services that a change touches, and names the reason in Compose's words."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import pytest

from dray.compose.changes.diff import Change, ProjectDiff, ServiceDiff, ServiceEffect, diff_projects
from dray.model import ProjectSpec
from dray.scheduler.state.core.changes import service_changes
from dray.views.text import format_difference
from tests.support.compose_configs import a_config, project_of

Config = Mapping[str, object]

BEFORE: Config = {
    "environment": {"A": "1", "B": "2"},
    "networks": {"front": {"aliases": ["www"]}},
    "ports": [{"target": 80, "published": "8080"}],
    "healthcheck": {"test": ["CMD", "a"], "interval": "3s"},
    "secrets": [{"source": "key"}],
    "volumes": [{"type": "volume", "source": "data", "target": "/data"}],
    "deploy": {"replicas": 2, "resources": {"limits": {"cpus": 1}}},
}
TOP: Config = {
    "secrets": {"key": {"name": "shop_key", "environment": "KEY"}},
    "volumes": {"data": {"name": "shop_data"}},
    "networks": {"front": {"name": "shop_front"}},
}


def _project(service: Config, content: bytes = b"old", **top: object) -> ProjectSpec:
    config = a_config({**BEFORE, **service}, **{**TOP, **top})
    result = project_of(config, contents={("secrets", "key"): content})
    assert not result.deploy_errors
    return result.project


def test_the_same_project_changes_nothing() -> None:
    """Two loads of one file do not differ."""
    assert diff_projects(_project({}), _project({})).is_empty


def test_added_and_removed_services_are_detected() -> None:
    """A new service is created, a missing one removed; without a project all are created."""
    old, new = _project({}), ProjectSpec("shop")
    assert diff_projects(None, old) == ProjectDiff((ServiceDiff("web", ServiceEffect.CREATED),))
    found = diff_projects(old, new)
    assert found.services == (ServiceDiff("web", ServiceEffect.REMOVED),)
    assert [each.path for each in found.changes] == [
        "networks.front",
        "volumes.data",
        "secrets.key",
    ]


@pytest.mark.parametrize(
    ("service", "effect", "changes"),
    [
        ({"image": "nginx:2"}, ServiceEffect.REPLACED, ["image: nginx → nginx:2"]),
        ({"environment": {"A": "1", "B": "3"}}, ServiceEffect.REPLACED, ["environment.B: 2 → 3"]),
        ({"environment": {"A": "1"}}, ServiceEffect.REPLACED, ["environment.B: 2 → not set"]),
        ({"volumes": []}, ServiceEffect.REPLACED, ["volumes./data: data:/data → not set"]),
        (
            {"ulimits": {"nofile": {"soft": 1, "hard": 2}}},
            ServiceEffect.REPLACED,
            ["ulimits.nofile: not set → nofile soft=1 hard=2"],
        ),
        ({"command": ["x"]}, ServiceEffect.REPLACED, ["command: not set → x"]),
        ({"privileged": True}, ServiceEffect.REPLACED, ["privileged: false → true"]),
        (
            {"healthcheck": {"test": ["CMD", "b"], "interval": "3s"}},
            ServiceEffect.REPLACED,
            ["healthcheck.test: a → b"],
        ),
        (
            {"networks": {"front": {"aliases": ["www", "w"]}}},
            ServiceEffect.REPLACED,
            ["networks.front.aliases: www → www w"],
        ),
        (
            {"deploy": {"replicas": 2, "resources": {"limits": {"cpus": 2}}}},
            ServiceEffect.REPLACED,
            ["deploy.resources.limits.cpus: 1 → 2"],
        ),
        (
            {"deploy": {"replicas": 5, "resources": {"limits": {"cpus": 1}}}},
            ServiceEffect.UPDATED,
            ["deploy.replicas: 2 → 5"],
        ),
        (
            {"ports": [{"target": 80, "published": "8081"}]},
            ServiceEffect.REPLACED,
            ["ports.80.published: 8080 → 8081"],
        ),
        (
            {"x-dray": {"priority": 5}},
            ServiceEffect.UPDATED,
            ["x-dray.priority: 0 → 5"],
        ),
        (
            {"x-dray": {"disk": "1k"}},
            ServiceEffect.REPLACED,
            ["x-dray.disk: 0B → 1KiB"],
        ),
    ],
)
def test_a_change_either_replaces_tasks_or_applies_in_place(
    service: Config, effect: ServiceEffect, changes: list[str]
) -> None:
    """What makes a task replaces it, anything else is changed in place."""
    found = diff_projects(_project({}), _project(service))
    [diff] = found.services
    assert diff.effect is effect
    assert [str(replace(each, masked=("", ""))) for each in diff.changes] == [
        f"services.web.{each}" for each in changes
    ]
    assert found.changes == ()


def test_a_long_changed_value_is_sent_whole_and_shown_as_the_part_that_differs() -> None:
    """The beginning that a long command shares with the one before says nothing."""
    words = "echo one two three four five six seven eight nine ten; exec"
    old, new = (_project({"command": [words, each]}) for each in ("httpd -f", "sleep 1"))
    _, [change] = service_changes(old, new)["web"]
    assert (change.before, change.after) == (f"{words} httpd -f", f"{words} sleep 1")
    assert format_difference(change, show_values=True) == (
        "command: …ight nine ten; exec httpd -f → …ight nine ten; exec sleep 1"
    )


def test_values_that_would_overfill_a_response_keep_their_difference() -> None:
    """It is in their middle."""
    filler = "x " * 50_000
    old, new = (_project({"command": [filler, each, filler]}) for each in ("before", "after"))
    _, [change] = service_changes(old, new)["web"]
    assert ("before" in change.before, "after" in change.after) == (True, True)
    assert len(change.before) < 1_000


def test_only_values_that_would_overfill_a_response_lose_their_middle() -> None:
    """They say how much is missing, and the short ones stay whole."""
    environment = {f"LONG{number}": "x " * 20_000 for number in range(10)} | {"A": "y " * 1_000}
    _, changes = service_changes(_project({}), _project({"environment": environment}))["web"]
    short, *long = (change.after for change in changes if change.after)
    assert short == environment["A"]
    assert sum(map(len, long)) < 262_144
    assert all("more characters)…" in value for value in long)


def test_changed_secret_content_replaces_tasks_and_is_not_shown() -> None:
    """Containers mount what was there when they started; the content stays hidden."""
    found = diff_projects(_project({}, b"hunter2"), _project({}, b"hunter3"))
    change = Change("secrets.key.content", "old content", "new content")
    assert found.changes == (change,)
    assert found.services == (ServiceDiff("web", ServiceEffect.REPLACED, (change,)),)
    assert "hunter" not in repr(found)


def test_a_changed_volume_driver_replaces_the_tasks_that_mount_it() -> None:
    """Another driver is another volume."""
    volumes = {"data": {"name": "shop_data", "driver": "nfs"}}
    found = diff_projects(_project({}), _project({}, volumes=volumes))
    change = Change("volumes.data.driver", "", "nfs")
    assert found.services == (ServiceDiff("web", ServiceEffect.REPLACED, (change,)),)


def test_making_a_network_internal_replaces_tasks_but_labelling_it_does_not() -> None:
    """Who may leave the cluster is decided when a container is attached; labels are only kept."""
    networks = {"front": {"name": "shop_front", "internal": True}}
    found = diff_projects(_project({}), _project({}, networks=networks))
    change = Change("networks.front.internal", "false", "true")
    assert found.services == (ServiceDiff("web", ServiceEffect.REPLACED, (change,)),)
    networks = {"front": {"name": "shop_front", "labels": {"a": "1"}}}
    found = diff_projects(_project({}), _project({}, networks=networks))
    assert found.services == ()
    assert [str(each) for each in found.changes] == ["networks.front.labels.a: not set → 1"]


def test_a_project_policy_change_affects_no_service() -> None:
    """The project's policy is a change of no service."""
    before = project_of(a_config({})).project
    words = {"x-dray": {"policy": "spread"}}
    found = diff_projects(before, project_of(a_config({}, **words)).project)
    assert [str(each) for each in found.changes] == ["x-dray.policy: inherit → spread"]


def test_reordering_mounts_shows_in_the_diff_and_replaces_tasks() -> None:
    """The cluster replaces containers for that, so the diff must not be empty."""
    before, after = _project({"tmpfs": ["/a", "/b"]}), _project({"tmpfs": ["/b", "/a"]})
    assert not after.services[0].keeps_tasks_of(before.services[0])
    (found,) = diff_projects(before, after).services
    assert found.effect is ServiceEffect.REPLACED
    assert found.changes == (
        Change("services.web.volumes", "/data /a /b", "/data /b /a (another order)"),
    )


def test_routes_are_shown_as_urls() -> None:
    """Only the options that are set follow, by their Compose keys."""
    route = {"host": "shop.test", "port": 80}
    before = _project({"x-dray": {"ingress": [route]}})
    after = _project({"x-dray": {"ingress": [{**route, "sticky": True, "timeout": "30s"}]}})
    (found,) = diff_projects(before, after).services
    old = "https://shop.test -> port 80"
    assert found.changes == (
        Change("services.web.x-dray.ingress", old, f"{old} (timeout: 30s, sticky: true)"),
    )


def test_only_changed_routes_are_shown_with_their_authentication_service() -> None:
    """Its name is no secret."""
    route = {"host": "a.test", "port": 80}
    closed = {**route, "forward_auth": {"service": "sso/b", "port": 81}}
    before, after = (_project({"x-dray": {"ingress": ["b.test:80", r]}}) for r in (route, closed))
    (found,) = diff_projects(before, after).services
    old = "https://a.test -> port 80"
    assert found.changes == (
        Change("services.web.x-dray.ingress", old, f"{old} (forward_auth by sso/b port=81)"),
    )
