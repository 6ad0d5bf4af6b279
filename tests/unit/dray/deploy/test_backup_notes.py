"""`dray up` reports changed backup policies, and mentions a new database without one once."""

from __future__ import annotations

import pytest

from dray.deploy.deployment import select_services
from dray.scheduler.features.projects.pipeline.core.notes import (
    list_backup_notes,
    list_unprotected_databases,
)
from tests.unit.dray.compose.loading import load_project

DATA = "/var/lib/postgresql/data"
BACKUP = "x-dray: {backup: {to: offsite}}"


def build_project(mount=f"pgdata:{DATA}", volume="", db=""):
    """Return a project with a database."""
    return load_project(
        f"services: {{web: {{image: web}}, db: {{image: postgres, volumes: [{mount}], {db}}}}}\n"
        f"volumes: {{pgdata: {{{volume}}}}}"
    )


@pytest.mark.parametrize(
    ("project", "name"),
    [
        (build_project(), "shop/pgdata"),
        (build_project(f"/srv/pg:{DATA}"), "/srv/pg"),
        (build_project("pgdata:/pg", db="environment: {PGDATA: /pg/17}"), "shop/pgdata"),
    ],
)
def test_a_database_without_backup_is_mentioned_once(project, name):
    """When its service first mounts the volume, also in an existing project."""
    for deployed in (None, select_services(project, ["web"]), project):
        [notice] = list_unprotected_databases(deployed, project, ())
        assert (notice.subject, notice.is_deployed) == (name, deployed is project)


@pytest.mark.parametrize(
    "project",
    [
        build_project(volume=BACKUP),
        build_project(volume="external: true"),
        build_project(db="deploy: {mode: global}"),
        build_project("pgdata:/uploads"),
        build_project(DATA),
        build_project(f"/srv/pg:{DATA}, {{type: bind, source: /srv, target: /srv, {BACKUP}}}"),
    ],
)
def test_no_note_if_a_backup_exists_or_is_impossible(project):
    """The note would name a key that is refused."""
    assert not list(list_unprotected_databases(None, project, ()))


def test_a_removed_policy_is_reported_and_a_kept_one_is_not():
    """No service changes, so nothing else in the output would show it."""
    old = build_project(f"{{type: bind, source: /srv/pg, target: {DATA}, {BACKUP}}}")
    new = build_project(f"/srv/pg:{DATA}")
    assert list_backup_notes(old, new, ()) == [
        "note: x-dray.backup[/srv/pg]: to offsite (schedule: 0 0 * * *, keep: a year) → not set"
    ]
    assert "offsite" not in list_backup_notes(old, new, (), is_confidential=True)[0]
    assert list_backup_notes(old, select_services(old, ["web"]), ("db",)) == []
