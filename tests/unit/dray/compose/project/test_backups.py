"""`x-dray.backup` of volumes and bind mounts loads into the project's list of policies."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cluster.confidential import hide_confidential
from dray.compose import Loaded, LoadRequest, load
from dray.compose.canonical.yaml_output import dump_config_yaml
from dray.compose.changes.diff import diff_projects
from dray.compose.export import export_project
from dray.compose.schema.json_schema import compose_schema
from dray.model import BackupPolicy, EnvVar, Hook, Retention
from dray.model.retention import DEFAULT_RETENTION
from tests.support.compose_cases.files import FOLDER, MemoryFiles
from tests.support.json_schema import violations
from tests.unit.dray.compose.loading import load_project, load_text

DAILY = "0 0 * * *"
FULL = """
services:
  db: {image: postgres, volumes: ["data:/var/lib/postgresql/data"]}
  app:
    image: app
    volumes:
      - type: bind
        source: /srv/app
        target: /data
        x-dray:
          backup:
            {to: near, consistent: false, service: app, after: {command: a, environment: [K=hush]}}
  sidecar: {image: app, volumes_from: [app]}
volumes:
  data:
    x-dray:
      shared_with: [blog]
      backup:
        to: offsite
        schedule: "@every 6h"
        timezone: Europe/Berlin
        keep: ${KEEP:-3}
        verify: "@weekly"
        pause: 500ms
        before: psql -c 'checkpoint; select 1'
        after: {command: [rm, ""], user: "70", environment: {TOKEN: hush}}
        hook_timeout: 5m
"""
BIND = "{type: bind, source: %s, target: /b, x-dray: {backup: {to: %s}}}"


def build_file(backup="", volume="", db="", mount="", other=""):
    """Return a file in which db mounts a volume with a policy."""
    return (
        f"services:\n  db: {{image: db, volumes: ['data:/data', {mount}], {db}}}\n  {other}\n"
        f"volumes:\n  data: {{x-dray: {{backup: {{to: offsite, {backup}}}}}, {volume}}}\n"
    )


def test_volume_and_bind_mount_policies_load_into_one_sorted_list():
    """Schedules are in the normal form of jobs' schedules."""
    hook = Hook(("a",), environment=(EnvVar("K", "hush"),))
    assert load_project(FULL).backups == (
        BackupPolicy("/srv/app", "near", DAILY, is_consistent=False, service="app", after=hook),
        BackupPolicy(
            "data",
            "offsite",
            "@every 21600s",
            "Europe/Berlin",
            3,
            "0 0 * * 0",
            0.5,
            before=Hook(("psql", "-c", "checkpoint; select 1")),
            after=Hook(("rm", ""), "70", environment=(EnvVar("TOKEN", "hush"),)),
            hook_timeout_s=300.0,
        ),
    )


def test_exported_policies_reload_unchanged_and_hook_variables_can_be_hidden():
    """As for `post_start`."""
    project = load_project(FULL)
    config = export_project(project)
    assert load_project(dump_config_yaml(config)) == project
    assert "hush" in dump_config_yaml(config)
    assert "hush" not in dump_config_yaml(export_project(hide_confidential(project)))


def test_the_json_schema_accepts_backup_policies_and_flags_a_typo():
    """Editors accept the keys, and mark a typo in a mount."""
    config = export_project(load_project(FULL))
    assert not list(violations(config, compose_schema()))
    config["services"]["app"]["volumes"][0]["x-dray"]["backup"]["kepe"] = 1
    assert list(violations(config, compose_schema()))


def test_a_policy_change_appears_in_the_diff_and_changes_no_service():
    """Added, changed and removed policies."""
    old = load_project(FULL)
    new = load_project(FULL.replace("500ms", "2s").replace("to: near", "to: far"))
    diff = diff_projects(old, new)
    assert diff.services == ()
    assert list(map(str, diff.changes)) == [
        "x-dray.backup[/srv/app].to: near → far",
        "volumes.data.x-dray.backup.pause: 500ms → 2s",
    ]
    removed = diff_projects(old, replace(old, backups=()))
    assert [change.after for change in removed.changes] == ["", ""]


@pytest.mark.parametrize(
    ("override", "expected"),
    [
        ("{keep: 2, before: [c]}", [(2, ("c",))]),
        ("{before: {command: c}}", [(14, ("c",))]),
        ("!reset null", []),
    ],
)
def test_a_later_file_overrides_keys_and_replaces_hooks(override, expected):
    """Lists of arguments are not concatenated."""
    files = {
        "a.yaml": build_file("before: [a, b]"),
        "b.yaml": f"volumes:\n  data:\n    x-dray:\n      backup: {override}\n",
    }
    request = LoadRequest(tuple(f"{FOLDER}/{name}" for name in files), project_name="shop")
    backups = load(request, MemoryFiles(files)).project.backups
    assert [(policy.keep, policy.before.command) for policy in backups] == expected


@pytest.mark.parametrize(
    ("keep", "retention", "old_count", "shown"),
    [
        ("7", Retention(7), 7, "the last 7"),
        ("14", Retention(14), 14, "the last 14"),
        (
            "{hourly: 24, monthly: '12'}",
            Retention(hourly=24, monthly=12),
            1_000,
            "24 hourly, 12 monthly",
        ),
        ("{last: 2, within: 48h}", Retention(2, 172_800), 1_000, "the last 2, all within 48h"),
    ],
)
def test_keep_is_a_number_or_tiers_and_changes_no_service(keep, retention, old_count, shown):
    """The previous release reads only the count, which must not make it delete the tiers."""
    default, changed = load_project(build_file()), load_project(build_file(f"keep: {keep}"))
    assert (default.backups[0].retention, default.backups[0].keep) == (DEFAULT_RETENTION, 14)
    assert (changed.backups[0].retention, changed.backups[0].keep) == (retention, old_count)
    diff = diff_projects(default, changed)
    assert not diff.services
    assert [(change.path, change.before, change.after) for change in diff.changes] == [
        ("volumes.data.x-dray.backup.keep", "a year", shown)
    ]


MOUNTER = "web: {image: web, volumes: ['data:/data%s'], deploy: {mode: %s}}"
REFUSED = {
    "did you mean keep?": build_file("kepe: 3"),
    "mirrors: is not a key": build_file().replace("{backup:", "{mirrors: 2, backup:"),
    "needs to": build_file().replace("to: offsite,", "keep: 1"),
    "not the name of a backup target": build_file().replace("offsite", "Off/site"),
    "outside 1 to 1000": build_file("keep: 0"),
    "did you mean daily?": build_file("keep: {dayly: 3}"),
    "outside 0 to 1000": build_file("keep: {daily: -1}"),
    "would keep no backup": build_file("keep: {daily: 0}"),
    "at most 744h for within": build_file("keep: {within: 745h}"),
    "from 100ms to 5m": build_file("pause: 6m"),
    "from 1s to 24h": build_file("hook_timeout: 0s"),
    "cron has five": build_file("verify: weekly"),
    "another time zone": build_file("verify: 'TZ=Asia/Tokyo @daily'"),
    "shell operator": build_file("before: dump > /data/dump"),
    "has no command": build_file("before: []"),
    "did you mean user?": build_file("before: {command: a, usr: b}"),
    "external volume": build_file(volume="external: true"),
    "driver rexray": build_file(volume="driver: rexray"),
    "network share": build_file(volume="driver_opts: {type: nfs, device: ':/a'}"),
    "/run, a system path": build_file(volume="driver_opts: {type: none, o: bind, device: /run}"),
    "node or the task": build_file(volume="name: 'data-{{.Node.ID}}'"),
    "anonymous": build_file(mount="{type: volume, target: /b, x-dray: {backup: {to: a}}}"),
    "type tmpfs": build_file(mount="{type: tmpfs, target: /b, x-dray: {backup: {to: a}}}"),
    "put it under `volumes:`": build_file(mount=BIND.replace("bind", "volume") % ("data", "a")),
    "did you mean backup?": build_file(mount=BIND.replace("backup", "backups") % ("/a", "a")),
    "every node has": build_file(mount=BIND % ("/var/log", "a")),
    "differs from the policy that db has": build_file(
        mount=BIND % ("/a", "a"), other=f"web: {{image: web, volumes: [{BIND % ('/a/', 'b')}]}}"
    ),
    "global service web": build_file(other=MOUNTER % ("", "global")),
    "needs `service`": build_file("before: a", other=MOUNTER % ("", "replicated")),
    "no long-running service": build_file("before: a", db="deploy: {mode: replicated-job}"),
    "names the job": build_file("before: a, service: web", other=MOUNTER % ("", "replicated-job")),
    "does not mount data": build_file("service: web", other="web: {image: web}"),
    "no service 'bd'": build_file("service: bd"),
    "db disables it": build_file("verify: '@weekly'", db="healthcheck: {disable: true}"),
}


@pytest.mark.parametrize("words", REFUSED)
def test_an_invalid_backup_policy_gives_one_error_with_its_position(words):
    """The message or the hint names the cause."""
    loaded = load_text(REFUSED[words])
    (problem,) = loaded.refusals if isinstance(loaded, Loaded) else loaded.problems
    assert words in str(problem)
    assert "x-dray" in problem.path
    assert problem.position is not None


@pytest.mark.parametrize(
    "text",
    [
        build_file(volume="name: 'data-{{.Task.Slot}}'"),
        build_file("schedule: never, verify: never"),
        build_file(other=MOUNTER % (":ro", "global")),
        build_file("before: a", other=MOUNTER % ("", "replicated-job")),
        build_file("before: a", db="profiles: [db]", other="web: {image: web}"),
        build_file("service: db", db="profiles: [db]", other="web: {image: web}"),
    ],
)
def test_valid_backup_policies_that_resemble_mistakes_are_accepted(text):
    """Slots, readers, jobs beside the service, and services of inactive profiles."""
    assert len(load_project(text).backups) == 1
