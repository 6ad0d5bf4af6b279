"""A figure that the manual's prose takes from the code is the one that the code has.

Tables of figures are generated instead; see `tests/tools/manual`.
"""

from __future__ import annotations

import functools
import importlib

import pytest

from tests.conventions import tree
from tests.tools.manual.limits import format_size, format_time

# A page, its words around the figure, and the constant below `dray`.
FIGURES = """
guides/backups | kept for {time}, so you can undo | scheduler.features.volumes.core.backups.catalog.BEFORE_RESTORE_RETENTION_S
guides/backups | keep running for {time} if it has none | node.features.volumes.backups.health_check.STAY_RUNNING_S
guides/backups | at most {count} targets | scheduler.features.volumes.core.backups.targets.TARGETS_MAX
guides/entry-nodes | keeps up to {count} names | scheduler.features.ingress.dns.core.zones.NAMES_MAX
guides/entry-nodes | names in {count} zones | scheduler.features.ingress.dns.core.zones.ZONES_MAX
guides/entry-nodes | for at most {time} per node | scheduler.features.ingress.entry.core.decision.UPDATE_WAIT_MAX_S
guides/entry-nodes | the daemon stays away for {time} | node.network.floating.core.DAEMON_ABSENCE_MAX_S
guides/https | Above {count} requests per second | node.features.ingress.core.requests.SAMPLING_THRESHOLD_PER_S
guides/images | the last {count} removed projects | scheduler.commands.core.tag_pins.REMOVED_PROJECTS_MAX
guides/jobs | a job's last {count} containers | node.agent.logs.core.JOB_LOGS_KEPT
guides/local-directories | may have {count} files | cluster.directories.FILES_MAX
guides/local-directories | Up to {count} files and | compose.mounts.local_mounts.COPIED_DIRECTORY_FILES_MAX
guides/local-directories | and {size} of a copy | compose.mounts.local_mounts.COPIED_DIRECTORY_BYTES_MAX
guides/local-directories | can be recovered for {count} days | cluster.directories.RECOVERY_DAYS
guides/local-directories | keeps the earlier file for {count} days | cluster.directories.RECOVERY_DAYS
guides/monitoring | archives at most {count} lines | node.agent.logs.archiver.LINES_MAX
guides/monitoring | the archive shrinks to {size} | node.agent.logs.archive.FULL_DISK_BYTES_MAX
guides/monitoring | the leader, {count} nodes at a time | scheduler.features.monitoring.feature.NODE_SCRAPES_MAX
guides/networks | forwards up to {count} IPv6 connections | node.network.ipv6.proxy_child.CONNECTIONS_MAX
guides/networks | and {count} UDP flows | node.network.ipv6.proxy_child.UDP_FLOWS_MAX
guides/secrets | recognizes up to {count} old values | scheduler.commands.core.rules.secret_history.VALUES_MAX
guides/troubleshooting | within {time} of its start | cluster.crash_loops.SHORT_RUN_MAX_S
concepts/networking | if it has more than {count} ports | cluster.port_ranges.SHORT_RANGE_PORTS_MAX
concepts/networking | more than {count} ports in all | cluster.port_ranges.SINGLE_PORTS_MAX
concepts/placement | up to {count} mounts of network | node.resources.core.mounts.MOUNTS_MAX
concepts/rolling-updates | a response that pauses for {time} | node.core.running_requests.STREAM_PAUSE_MAX_S
concepts/rolling-updates | A member of a set waits at most {time} | node.agent.tasks.task_steps.MEMBER_DRAIN_MAX_S
reference/compose | may have {count} values | compose.parse.yaml_text.PROJECT_VALUES_MAX
reference/compose | values and {size} of text | compose.parse.yaml_text.PROJECT_CHARACTERS_MAX
reference/compose | may have {count} configs and secrets | compose.project.contradictions.CONFIGS_AND_SECRETS_MAX
reference/compose | label file may have {size} | compose.parse.dotenv.ENV_FILE_BYTES_MAX
reference/compose | may have {count} lines | compose.canonical.config.ENV_LINES_MAX
reference/compose | lines and {size}, where | compose.canonical.config.ENV_TOTAL_BYTES_MAX
reference/compose | may have up to {count} containers | node.features.takeovers.inspection.CONTAINERS_MAX
"""  # noqa: E501 - one row for each figure


@functools.cache
def read_page(name):
    """Return a page of the manual on one line."""
    return " ".join((tree.TOP / f"docs/{name}.md").read_text().split())


@pytest.mark.parametrize("row", FIGURES.strip().splitlines())
def test_a_page_has_the_value_of_the_code(row):
    """If this fails, correct the page, or the row if only the words have changed."""
    page, words, constant = row.split(" | ")
    module, _, name = constant.rpartition(".")
    value = getattr(importlib.import_module(f"dray.{module}"), name)
    text = words.format(count=f"{value:,}", size=format_size(value), time=format_time(value))
    assert text in read_page(page)
