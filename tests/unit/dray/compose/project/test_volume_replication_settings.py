"""`copies`, `every` and a duration in `volume_loss` are loaded, checked, exported and compared."""

from __future__ import annotations

import pytest

from dray.api.v1 import spec_pb2
from dray.cluster.revisions import build_rollback_spec
from dray.compose import Loaded
from dray.compose.canonical.yaml_output import dump_config_yaml
from dray.compose.changes.diff import ServiceEffect, diff_projects
from dray.compose.export import export_project
from dray.compose.schema.json_schema import compose_schema
from dray.convert import from_bytes, to_bytes
from dray.data.replication import find_failover_groups, is_sent_continuously
from dray.model import VolumeLoss, VolumeSpec
from dray.scheduler.features.projects.pipeline.core.notes import (
    list_replication_notes,
    list_unprotected_databases,
)
from dray.views import Replica, ReplicatedVolume
from tests.support.json_schema import violations
from tests.unit.dray.compose.loading import load_project, load_text
from tests.unit.dray.compose.project.replication_files import COPIES, EVERY, LOSS, build_file


def test_copies_every_and_volume_loss_round_trip_through_export():
    """The export matches the JSON Schema and loads unchanged."""
    project = load_project(build_file("copies: '${N:-3}', every: 30s, shared_with: [blog]"))
    assert (project.volumes[0].copies, project.volumes[0].replication_interval_s) == (3, 30.0)
    extensions = project.services[1].dray
    assert (extensions.volume_loss, extensions.volume_loss_max_s) == (VolumeLoss.WAIT, 60.0)
    config = export_project(project)
    assert config["services"]["db"]["x-dray"] == {"volume_loss": "1m"}
    assert load_project(dump_config_yaml(config)) == project
    assert not list(violations(config, compose_schema()))


def test_unset_replication_fields_are_not_serialized_but_explicit_zeros_are():
    """Stored bytes and their digests stay the same, and an older scheduler accepts the volume."""
    stored = spec_pb2.VolumeSpec(key="a", name="b").SerializeToString()
    assert to_bytes(VolumeSpec("a", "b")) == stored
    assert from_bytes(stored, VolumeSpec) == VolumeSpec("a", "b")
    zero = VolumeSpec("a", "b", copies=0, replication_interval_s=0.0)
    assert from_bytes(to_bytes(zero), VolumeSpec) == zero


READER = "volumes: ['data:/a:ro', 'logs:/b']"
REFUSED = {
    "six copies": (build_file("copies: 6"), COPIES),
    "external": (build_file(volume="external: true"), COPIES),
    "driver": (build_file(volume="driver: rexray"), COPIES),
    "options": (build_file(volume="driver_opts: {size: 1g}"), COPIES),
    "placeholder": (build_file(volume="name: 'a{{.Task.Slot}}'"), COPIES),
    "per replica": (
        build_file(db="deploy: {replicas: 2, placement: {max_replicas_per_node: 1}}"),
        COPIES,
    ),
    "global": (build_file(app="volumes: ['data:/a:ro'], deploy: {mode: global}"), COPIES),
    "every alone": (build_file("every: 1m", "wait"), EVERY),
    "default every alone": (build_file("copies: 1, every: 15s", "wait"), EVERY),
    "short every": (build_file("copies: 2, every: 4s"), EVERY),
    "long every": (build_file("copies: 2, every: 25h"), EVERY),
    "malformed every": (build_file("copies: 2, every: often"), EVERY),
    "bind": (
        build_file(mount="{type: bind, source: /srv, target: /b, x-dray: {copies: 2}}"),
        "services.db.volumes[1].x-dray.copies",
    ),
    "zero": (build_file(loss="0s"), LOSS),
    "number": (build_file(loss="60"), LOSS),
    "long loss": (build_file(loss="169h"), LOSS),
    "short loss": (build_file(loss="29s"), LOSS),
    "slow volume of the group": (
        build_file(
            app=f"{READER}, x-dray: {{volume_loss: 1h}}", logs="x-dray: {copies: 2, every: 5m}"
        ),
        LOSS,
    ),
    "no replicas": (build_file("copies: 1"), LOSS),
    "plain volume": (build_file(mount="'logs:/b'"), LOSS),
    "plain volume of the group": (build_file(app=READER), LOSS),
    "host path": (build_file(mount="'/srv:/b:ro'"), LOSS),
    "writer": (build_file(app="volumes: ['data:/a']"), LOSS),
}


@pytest.mark.parametrize("case", REFUSED)
def test_each_invalid_replication_setting_is_refused_with_its_position(case, check_text):
    """Each mistake gets one message, with its position."""
    text, path = REFUSED[case]
    loaded = load_text(text)
    (problem,) = loaded.refusals if isinstance(loaded, Loaded) else loaded.problems
    assert problem.path == path
    assert problem.position is not None
    check_text(str(problem))


@pytest.mark.parametrize(
    "text",
    [
        build_file(loss="30s"),
        build_file(loss="168h"),
        build_file(loss="accept", mount="'logs:/b'"),
        build_file(mount="'/etc/localtime:/etc/localtime:ro', /anonymous"),
        build_file(mount="'./init.sql:/init.sql'"),
        build_file(mount="'logs:/b'", logs="driver_opts: {type: nfs, device: ':/a'}"),
        build_file(app="volumes: ['data:/a:ro']"),
        build_file(app="volumes: ['data:/a'], x-dray: {schedule: '@daily'}"),
        build_file(app="volumes: ['logs:/a']"),
        build_file(db="pre_start: [{command: [migrate]}]"),
    ],
)
def test_valid_replication_settings_are_accepted(text):
    """Limits are inclusive; readers, jobs and mounts that do not pin need nothing."""
    load_project(text)


def test_volumes_mounted_by_one_service_form_one_failover_group():
    """A read-only mount connects too."""
    for app, expected in ((READER, [["data", "logs"]]), ("", [["data"], ["logs"]])):
        project = load_project(build_file(loss="wait", app=app, logs="x-dray: {copies: 2}"))
        groups = find_failover_groups(project.volumes, project.services)
        assert [[volume.key for volume in group.volumes] for group in groups] == expected


def test_the_diff_names_copies_every_and_volume_loss_by_their_compose_keys():
    """`volume_loss` is one key for two fields."""
    old = load_project(build_file("", "accept"))
    diff = diff_projects(old, load_project(build_file("copies: 2, every: 30s")))
    (service,) = diff.services
    assert service.effect is ServiceEffect.UPDATED
    assert list(map(str, (*service.changes, *diff.changes))) == [
        f"{LOSS}: accept → 1m",
        f"{COPIES}: 1 → 2",
        f"{EVERY}: 15s → 30s",
    ]


def test_only_turning_replication_on_or_off_notes_a_service_stop(check_text):
    """Replicas do not silence the note about a missing backup."""
    one, two, three = (load_project(build_file(f"copies: {n}", "wait")) for n in (1, 2, 3))
    check_text("\n".join(list_replication_notes(one, two) + list_replication_notes(two, one)))
    assert list_replication_notes(two, three) == [f"note: {COPIES}: 2 → 3"]
    assert "3" not in list_replication_notes(two, three, is_confidential=True)[0]
    assert list_replication_notes(None, two) == list_replication_notes(two, two) == []
    assert "has no backup" in str(next(list_unprotected_databases(None, two, ())))


def test_explicit_opt_outs_of_cluster_defaults_are_stored_and_replace_no_task():
    """`copies: 1`, `backup: false` and `volume_loss: wait` differ from leaving the keys out."""
    project = load_project(build_file("copies: 1, backup: false", "wait"))
    assert project.volumes[0].has_explicit_single_copy
    assert project.services[1].dray.has_explicit_wait
    assert [policy.is_opt_out for policy in project.backups] == [True]
    config = export_project(project)
    assert load_project(dump_config_yaml(config)) == project
    assert not list(violations(config, compose_schema()))
    silent = load_project(build_file("", "wait").replace("volume_loss: wait", ""))
    diff = diff_projects(silent, project)
    assert [service.effect for service in diff.services] == [ServiceEffect.UPDATED]
    assert [change.after for change in (*diff.services[0].changes, *diff.changes)] == [
        "wait",
        "1",
        "false",
    ]
    reverted = build_rollback_spec(silent.services[1], project.services[1])
    assert reverted.dray.has_explicit_wait


def test_the_service_stop_note_accounts_for_volumes_replicated_by_default():
    """A volume that the default replicates is converted by `copies: 1`, and not by `copies: 2`."""
    silent, one, two = (load_project(build_file(k, "wait")) for k in ("", "copies: 1", "copies: 2"))

    def pauses(old, new, copies):
        listed = ReplicatedVolume("shop", "data", copies=copies, replicas=(Replica("n2"),))
        return "are stopped" in " ".join(list_replication_notes(old, new, replicated=[listed]))

    assert pauses(silent, one, 1)
    assert not pauses(silent, two, 2)
    assert not pauses(two, silent, 2)


def test_any_every_in_the_file_turns_continuous_replication_off():
    """Also 15s, which a volume without the key has as its longest interval."""
    keys = ("copies: 2", "copies: 2, every: 15s", "copies: 2, every: 20s")
    silent, explicit, _ = projects = [load_project(build_file(text, "wait")) for text in keys]
    assert [is_sent_continuously(item.volumes[0]) for item in projects] == [True, False, False]
    assert load_project(dump_config_yaml(export_project(explicit))) == explicit
    assert [change.after for change in diff_projects(silent, explicit).changes] == ["15s"]
