"""A figure that the manual's prose takes from the code is the one that the code has.

Tables of figures are generated instead; see `tests/tools/manual`.
"""

from __future__ import annotations

import dataclasses
import functools
import pkgutil
import re

import pytest

from dray.cluster import directories, node_messages, replication
from dray.data.replication import DEFAULT_FAILOVER_SILENCE_S, DEFAULT_INTERVAL_S, find_least_loss_s
from dray.machine import disk_space
from dray.model import VolumeSpec
from dray.model.task import ExpectedPorts
from dray.node.daemon import shutdown
from dray.node.network.core.ipv6_plan import IPV6_MTU_MIN
from dray.node.network.core.steps import ENCAPSULATION_BYTES
from dray.node.network.core.wireguard import WIREGUARD_BYTES
from dray.node.resources import monitor
from dray.node.volumes.pool import sizing
from dray.scheduler.features.ingress.entry import address_probe
from dray.scheduler.features.ingress.entry.core import public_addresses
from dray.scheduler.features.projects.core.problems import START_GRACE_S
from dray.scheduler.features.volumes.core.problems import RUN_GRACE_S
from dray.scheduler.planning.reconcile.data.volumes import VOLUME_LOSS_GRACE_S
from dray.scheduler.planning.reconcile.inputs.planning_context import SINGLETON_FAILOVER_WAIT_S
from dray.scheduler.state.core import route_failures, traffic
from tests.conventions import tree
from tests.tools.manual.limits import format_size, format_time

# A page, its words around the figure, and the constant below `dray`. See `FORMATS` and `read`.
FIGURES = """
index | after {time} with or beside replicated data | data.replication.DEFAULT_FAILOVER_SILENCE_S
guides/access | A login expires after {time} | access.authority.CERTIFICATE_VALIDITY_S
guides/access | is refused about {time} after | scheduler.nodes.gossip_key_retirement.RETIREMENT_DELAY_S
guides/autoscaling | recommendation of the last {time} | scheduler.planning.scaling.replicas.SCALE_DOWN_WINDOW_S
guides/autoscaling | `dray scale` holds for {time} | scheduler.planning.scaling.replicas.SCALE_DOWN_WINDOW_S
guides/autoscaling | the last replica stops after {time} | node.agent.scale_to_zero.IDLE_TIMEOUT_S
guides/backups | kept for {time}, so you can undo | scheduler.features.volumes.core.backups.expiry.BEFORE_RESTORE_RETENTION_S
guides/backups | The newest {count} stay in any case | model.retention.DEFAULT_KEEP_COUNT
guides/backups | it must keep running for {time} | node.features.volumes.backups.health_check.STAY_RUNNING_S
guides/backups | at most {count} targets | scheduler.features.volumes.core.backups.targets.TARGETS_MAX
guides/backups | passphrase of at least {count} characters | scheduler.features.volumes.core.backups.targets.PASSPHRASE_CHARS_MIN
guides/backups | A node runs {word} scheduled backup | scheduler.features.volumes.core.backups.history.RUNS_PER_NODE_MAX
guides/backups | a target receives at most {word} at a time | scheduler.features.volumes.core.backups.history.RUNS_PER_TARGET_MAX
guides/backups | would exceed `pause` ({time}) | model.backups.BackupPolicy.pause_s
guides/backups | retried after {minutes}, | scheduler.features.volumes.core.backups.history.RETRY_DELAYS_S.0
guides/backups | , {minutes} and | scheduler.features.volumes.core.backups.history.RETRY_DELAYS_S.1
guides/backups | and {time}, then hourly | scheduler.features.volumes.core.backups.history.RETRY_DELAYS_S.2
guides/clustered-software | `update_config.monitor` ({time}) | model.service.UpdatePolicy.monitor_s
guides/dashboard | reaches no manager for {time} | cli.web.session_clients.DISCONNECTED_TIMEOUT_S
guides/dashboard | A list shows {count} rows | cli.web.table_rows.ROWS_MAX
guides/dashboard | rows, or {count} replicas | cli.web.panels.REPLICAS_MAX
guides/dashboard | page of logs has {count} lines | cli.web.log_panels.LOG_LINES_MAX
guides/dashboard | lines of up to {count} characters | cli.web.log_panels.LOG_LINE_LENGTH_MAX
guides/dashboard | A user may have up to {count} sessions | scheduler.features.web.core.sessions.SESSIONS_PER_USER_MAX
guides/dashboard | A node serves {count} sessions | cli.web.session_clients.SESSIONS_MAX
guides/dashboard | and {count} login requests a minute | cli.web.cluster_login.LOGINS_PER_MINUTE_MAX
guides/dashboard | After {minutes} idle minutes | cli.web.hosted.IDLE_TIMEOUT_S
guides/dashboard | at most {time} old | cli.dashboard.page_loaders.PROBLEMS_REFRESH_INTERVAL_S
guides/dashboard | keeps the newest {count} lines | cli.dashboard.core.page_state.PAGE_LINES_MAX
guides/dashboard | lines or {size}, and | cli.dashboard.core.page_state.PAGE_BYTES_MAX
guides/deploy-from-git | needs at least {count} characters | scheduler.features.sync.core.remote._WEBHOOK_SECRET_CHARACTERS_MIN
guides/entry-nodes | keeps up to {count} names | scheduler.features.ingress.dns.core.zones.NAMES_MAX
guides/entry-nodes | names in {count} zones | scheduler.features.ingress.dns.core.zones.ZONES_MAX
guides/entry-nodes | for at most {time} per node | scheduler.features.ingress.entry.core.decision.UPDATE_WAIT_MAX_S
guides/entry-nodes | the daemon stays away for {time} | node.network.floating.core.DAEMON_ABSENCE_MAX_S
guides/entry-nodes | connections keep working for {count} s | node.network.floating.core.HANDOVER_S
guides/entry-nodes | at up to {count} entry nodes | scheduler.state.core.entry.NODES_PER_NAME_MAX
guides/entry-nodes | reads the records every {time} | scheduler.features.ingress.dns.core.tracking.RECHECK_INTERVAL_S
guides/entry-nodes | is retried at least every {time} | scheduler.features.ingress.dns.core.tracking.RETRY_BACKOFF.max_s
guides/entry-nodes | `public-address` label every {time} | scheduler.features.ingress.entry.address_probe.PROBE_INTERVAL_S
guides/entry-nodes | a proxied name counts as {count} s | scheduler.features.ingress.dns.providers.cloudflare._AUTOMATIC_TTL_S
guides/entry-nodes | edit its DNS | {count} s; | scheduler.features.ingress.dns.core.zones.RULES_BY_PROVIDER.cloudflare.ttl_min_s
guides/entry-nodes | s | {count} s | 1,200 requests | scheduler.features.ingress.dns.core.zones.RULES_BY_PROVIDER.cloudflare.propagation_s
guides/entry-nodes | token that may write | {count} s | scheduler.features.ingress.dns.core.zones.RULES_BY_PROVIDER.hetzner.ttl_min_s
guides/entry-nodes | s | {count} s | 3,600 requests | scheduler.features.ingress.dns.core.zones.RULES_BY_PROVIDER.hetzner.propagation_s
guides/entry-nodes | `ChangeResourceRecordSets` | {count} s | scheduler.features.ingress.dns.core.zones.RULES_BY_PROVIDER.route53.ttl_min_s
guides/entry-nodes | s | {count} s | 5 requests a second | scheduler.features.ingress.dns.core.zones.RULES_BY_PROVIDER.route53.propagation_s
guides/entry-nodes | the primary server | {count} s | scheduler.features.ingress.dns.core.zones.RULES_BY_PROVIDER.rfc2136.ttl_min_s
guides/entry-nodes | s | {count} s | | BIND | scheduler.features.ingress.dns.core.zones.RULES_BY_PROVIDER.rfc2136.propagation_s
guides/entry-nodes | or {word} at a time at Hetzner | scheduler.features.ingress.dns.worker._PARALLEL_JOBS_MAX
guides/entry-nodes | a failure is retried after {time} | scheduler.features.ingress.entry.command.RETRY_INTERVAL_S
guides/entry-nodes | must serve for {time} before | scheduler.features.ingress.entry.core.decision.PROBATION_S.1
guides/entry-nodes | that wait grows to {minutes}, | scheduler.features.ingress.entry.core.decision.PROBATION_S.2
guides/entry-nodes | , {minutes} and then | scheduler.features.ingress.entry.core.decision.PROBATION_S.3
guides/entry-nodes | and then {time}. It is reset | scheduler.features.ingress.entry.core.decision.PROBATION_S.4
guides/entry-nodes | has been stable for {time_words} | scheduler.features.ingress.entry.core.decision.FAILURES_FORGOTTEN_AFTER_S
guides/entry-nodes | The proxy stops {time} after that | scheduler.features.ingress.entry.loop.GRACE_S
guides/entry-nodes | or {time} with a health URL | scheduler.features.ingress.entry.loop.BALANCER_DELAY_S
guides/https | Above {count} requests per second | node.features.ingress.core.requests.SAMPLING_THRESHOLD_PER_S
guides/https | back-off of up to {time_words} | scheduler.state.core.ingress.renewal.BACKOFF.max_s
guides/images | the last {count} removed projects | scheduler.commands.core.tag_pins.REMOVED_PROJECTS_MAX
guides/images | the image on at most {word} nodes | scheduler.features.images.core.pulls.UNPLACED_NODES_MAX
guides/images | the tags of {count} nodes | scheduler.features.images.core.findings.QUERIED_NODES_MAX
guides/images | every service on at least {word} nodes | scheduler.features.images.core.copies.COPIES_MIN
guides/images | takes up to {time} to notice | scheduler.features.images.redundancy.RECHECK_INTERVAL_S
guides/images | sends only {word} images at a time | scheduler.state.image_traffic.SENT_IMAGES_MAX
guides/images | or {word} if some of their targets | scheduler.state.image_traffic.SENT_IMAGES_WITH_SLOW_MAX
guides/images | is more than {count} % full | scheduler.settings.SchedulerSettings.image_cleanup_percent
guides/install | which is after {time_words} unless | cli.workflows.remote.add_nodes.USER_DATA_TTL_S
guides/jobs | a job's last {count} containers | node.agent.logs.core.JOB_LOGS_KEPT
guides/local-directories | may have {count} files | cluster.directories.FILES_MAX
guides/local-directories | Up to {count} files and | compose.mounts.local_mounts.COPIED_DIRECTORY_FILES_MAX
guides/local-directories | and {size} of a copy | compose.mounts.local_mounts.COPIED_DIRECTORY_BYTES_MAX
guides/local-directories | can be recovered for {count} days | cluster.directories.RECOVERY_DAYS
guides/local-directories | keeps the earlier file for {count} days | cluster.directories.RECOVERY_DAYS
guides/local-directories | refreshed every {count} seconds | scheduler.features.directories.mirroring.REFRESH_INTERVAL_S
guides/migrate-from-compose | reports that for {time_words} | node.features.takeovers.guard.REPORTED_FOR_S
guides/monitoring | records the last {count} days | scheduler.features.history.core.retention.KEPT_DAYS
guides/monitoring | history takes at most {size} | scheduler.features.history.core.retention.HISTORY_BYTES_MAX
guides/monitoring | less than {size} of the disk is free | scheduler.features.history.files.FREE_BYTES_MIN
guides/monitoring | archives at most {count} lines | node.agent.logs.archiver.LINES_MAX
guides/monitoring | the archive shrinks to {size} | node.agent.logs.archive.FULL_DISK_BYTES_MAX
guides/monitoring | which reads {count} nodes at a time | scheduler.features.monitoring.feature.NODE_SCRAPES_MAX
guides/monitoring | one page: {count} lines | cli.commands.logs.PAGE_LINES_DEFAULT
guides/monitoring | A side has at most {count} lines | daemon.log_pages.PAGE_LINES_MAX
guides/monitoring | ends early after {size} | daemon.log_pages.PAGE_BYTES_MAX
guides/monitoring | the last {word} log lines | scheduler.features.projects.log_tails.LOG_LINES
guides/monitoring | at most one message every {time} | scheduler.features.alerts.dispatcher.MESSAGE_INTERVAL_MIN_S
guides/monitoring | has crashed {word} times in a row | cluster.crash_loops.CRASH_LOOP_MIN_RUNS
guides/monitoring | times in a row | {time} | scheduler.features.projects.core.problems.CRASH_LOOP_GRACE_S
guides/monitoring | unhealthy or unplaced | {time} | scheduler.features.projects.core.problems.FAILURE_GRACE_S
guides/monitoring | until a container starts | {time} | scheduler.features.projects.core.problems.OUTAGE_GRACE_S
guides/monitoring | is still starting | {minutes} min | scheduler.features.projects.core.problems.START_GRACE_S
guides/monitoring | lacks an image or a node | {minutes} min | scheduler.features.projects.core.problems.START_GRACE_S
guides/monitoring | its service has exited | {minutes} min | scheduler.features.projects.core.problems.PORT_GRACE_S
guides/monitoring | is stuck | up to {minutes} min | scheduler.features.projects.core.problems.DROPPED_TICK_GRACE_S
guides/monitoring | a git sync fails | {minutes} min | scheduler.features.sync.core.status.ERROR_GRACE_S
guides/monitoring | does not converge | {minutes} min | scheduler.features.sync.core.status.STUCK_GRACE_S
guides/monitoring | zone is lost | {time} to | scheduler.features.cluster.core.problems.DOWN_GRACE_S
guides/monitoring | s to {minutes} min | scheduler.features.cluster.core.problems.DISCONNECTED_GRACE_S
guides/monitoring | a node has a fault | {minutes} min | scheduler.features.cluster.core.problems.FAULT_GRACE_S
guides/monitoring | short of CPU time | {minutes} min | scheduler.features.cluster.core.problems.OVERLOAD_GRACE_S
guides/monitoring | a node's disk is {percent} full | scheduler.features.cluster.core.problems.DISK_USED_FRACTION_MAX
guides/monitoring | % full | {minutes} min | scheduler.features.cluster.core.problems.FAULT_GRACE_S
guides/monitoring | or is {percent} full and | scheduler.planning.rebalance.shortages.USED_SHARE_MIN
guides/monitoring | its tasks' peaks | {time} | scheduler.features.usage.core.problems.GRACE_S
guides/monitoring | listens on its port | about {minutes} min | scheduler.features.projects.core.problems.ROUTE_GRACE_S
guides/monitoring | | {percent} of the requests in a minute fail | scheduler.state.core.route_failures.FAILURE_RATIO_MIN
guides/monitoring | or {percent} of them continue to get | scheduler.state.core.route_failures.LARGE_ERROR_SHARE
guides/monitoring | at least {word} failed requests | scheduler.state.core.route_failures.FAILURES_MIN
guides/monitoring | cannot take it | {time} | scheduler.features.ingress.entry.core.floating.PROBLEM_GRACE_S
guides/monitoring | #dns-records) | {time} | scheduler.features.ingress.dns.core.tracking.PROBLEM_GRACE_S
guides/monitoring | or expires soon | {minutes} min | scheduler.features.ingress.core.attempts.CERTIFICATE_GRACE_S
guides/monitoring | suspiciously small | {minutes} min | scheduler.features.volumes.core.problems.BACKUP_GRACE_S
guides/monitoring | an operation is stuck | {time} | scheduler.features.volumes.core.problems.WAIT_GRACE_S
guides/monitoring | keeps services stopped | {minutes} min | scheduler.features.volumes.core.problems.HOLD_GRACE_S
guides/monitoring | server is unhealthy | {time} | scheduler.features.cluster.core.problems.DOWN_GRACE_S
guides/monitoring | a record is skipped | {minutes} min | scheduler.features.cluster.core.problems.FAULT_GRACE_S
guides/monitoring | open the health URL | {time} | scheduler.features.ingress.entry.core.status._PROBLEM_GRACE_S
guides/monitoring | a target fails | {minutes} min | scheduler.features.alerts.dispatcher.FAILURE_GRACE_S
guides/monitoring | lists up to {count} open problems | scheduler.features.alerts.core.tracking.OPEN_PROBLEMS_MAX
guides/monitoring | the first {word} of their project | scheduler.features.alerts.core.tracking.RESERVED_PER_PROJECT
guides/monitoring | status of 2xx within {time} | scheduler.features.alerts.worker.REQUEST_TIMEOUT_S
guides/networks | forwards up to {count} IPv6 connections | node.network.ipv6.proxy_child.CONNECTIONS_MAX
guides/networks | and {count} UDP flows | node.network.ipv6.proxy_child.UDP_FLOWS_MAX
guides/networks | replace their keys every {time} | scheduler.nodes.core.encryption.KEY_LIFETIME_S
guides/networks | have at most {count} bytes | node.network.core.mesh.layout.MESH_MTU
guides/networks | to the front again within {time} | node.network.core.check_triggers.QUIET_INTERVAL_MAX_S
guides/operate-a-cluster | If that takes over {time} | scheduler.nodes.core.conditions.REBOOT_TIMEOUT_S
guides/operate-a-cluster | A shutdown has {time} | node.settings.NodeSettings.shutdown_timeout_s
guides/operate-a-cluster | | {time} | the node stops sending | node.settings.NodeSettings.shutdown_timeout_s
guides/operate-a-cluster | then has another {time} | node.daemon.shutdown.LAST_WRITES_TIMEOUT_MIN_S
guides/operate-a-cluster | the handover ends after {time} | node.volumes.handover.SILENCE_TIMEOUT_S
guides/operate-a-cluster | must connect within {time_words} | scheduler.nodes.core.conditions.NEVER_SEEN_TIMEOUT_S
guides/operate-a-cluster | It gives up after {count} s | scheduler.features.risks.feature.TIMEOUT_S
guides/replication | or {time} after the previous one stopped | scheduler.features.volumes.core.pause_turns.TURN_MAX_S
guides/replication | After {time} of waiting | scheduler.features.volumes.core.pause_turns.WAIT_MAX_S
guides/replication | waits up to {time_words} for the other | scheduler.features.volumes.core.pause_turns.IMAGE_WAIT_MAX_S
guides/secrets | recognizes up to {count} old values | scheduler.commands.core.rules.secret_history.VALUES_MAX
guides/secrets | fewer than {word} characters | utils.secret_text._KNOWN_LENGTH_MIN
guides/secrets | for at most {count} s | access.secret_sources.USER_TIMEOUT_S
guides/troubleshooting | within {time} of its start | cluster.crash_loops.SHORT_RUN_MAX_S
guides/troubleshooting | If {word} or more nodes | scheduler.state.core.node_groups.GROUP_NODES_MIN
guides/troubleshooting | overloaded, within {time_words} | scheduler.state.core.node_groups.GROUP_SPAN_MAX_S
guides/troubleshooting | at least {word} of a route's requests | scheduler.state.core.route_failures.FAILURES_MIN
guides/troubleshooting | are at least {percent} of all | scheduler.state.core.route_failures.NOTABLE_ERROR_SHARE
guides/troubleshooting | If {percent} keep failing | scheduler.state.core.route_failures.LARGE_ERROR_SHARE
guides/troubleshooting | still starting after {time} | scheduler.features.projects.core.problems.START_GRACE_S
guides/troubleshooting | it is reported after {time} | scheduler.features.projects.core.problems.OUTAGE_GRACE_S
guides/troubleshooting | Above {count} %, dray | scheduler.settings.SchedulerSettings.image_cleanup_percent
guides/troubleshooting | is more than {time_words} off | access.certificate_info.NOT_BEFORE_BACKDATE_S
guides/troubleshooting | too early, or wait up to {time_words} | scheduler.planning.jobs.schedule.CLOCK_AHEAD_MAX_S
guides/troubleshooting | exited early {word} times in a row | cluster.crash_loops.CRASH_LOOP_MIN_RUNS
guides/troubleshooting | up to {word} earlier runs | scheduler.state.core.task_history.EARLIER_ATTEMPTS_MAX
guides/troubleshooting | and {word} replaced tasks | scheduler.planning.round.replaced_tasks.HISTORY_PER_SLOT_MAX
guides/troubleshooting | exits with 0 within {time_words} | cluster.crash_loops.SHORT_SUCCESSFUL_RUN_MAX_S
guides/troubleshooting | run for {count} times as long | cluster.crash_loops.STABLE_UPTIME_FACTOR
guides/troubleshooting | as they did, plus {time} | cluster.crash_loops.STABLE_UPTIME_MARGIN_S
guides/troubleshooting | s, and for at least {time} | cluster.crash_loops.STABLE_UPTIME_MIN_S
guides/troubleshooting | after {time_words} in the loop | scheduler.features.waits.core.stability.CRASH_LOOP_TIMEOUT_S
guides/volumes | searches the first {count} entries | node.volumes.inventory.files.ENTRIES_MAX
guides/volumes | a database, {word} directories deep | node.volumes.inventory.files._DATABASE_DEPTH_MAX
guides/volumes | the first has run for {time_words} | node.volumes.inventory.inspector._SERVER_START_S
guides/volumes | `dray up` retries for {time} | client.channels.ClientLimits.call_s
guides/volumes | existing data covers {count} nodes | scheduler.features.volumes.handlers.inventory.NODES_MAX
guides/volumes | and {count} files of each volume | node.volumes.inventory.files.ENTRIES_MAX
guides/volumes | it needs is silent for {time_words} | scheduler.features.volumes.core.operations.NODE_TIMEOUT_S
guides/volumes | more than {count} files and directories | node.volumes.inventory.written_files.ENTRIES_MAX
guides/volumes | first new file within about {word} seconds | node.session.reports.EMPTY_VOLUME_POLL_INTERVAL_S
guides/volumes | the image's files within {time_words} | node.session.reports.VOLUME_REPORT_INTERVAL_S
guides/volumes | and another {time}. It then | scheduler.planning.reconcile.data.volumes.VOLUME_LOSS_GRACE_S
guides/volumes | cannot be read within {time} | cluster.changed_files.PREVIEW_TIMEOUT_S
guides/volumes | does not respond within {time} | scheduler.features.controls.feature.LEADER_TIMEOUT_S
guides/volumes | cannot read the files within {time} | node.volumes.inventory.layers.SCAN_TIMEOUT_S
concepts/failover | fails or takes over {time} | node.volumes.standing.DATABASE_WAIT_MAX_S
concepts/failover | new node is lost within {time} | scheduler.features.volumes.rounds.FIRST_ROUND_DELAY_S
concepts/failover | and one below {time} also | data.replication.DEFAULT_FAILOVER_SILENCE_S
concepts/networking | if it has more than {count} ports | cluster.port_ranges.SHORT_RANGE_PORTS_MAX
concepts/networking | more than {count} ports in all | cluster.port_ranges.SINGLE_PORTS_MAX
concepts/networking | may be idle for {time_words} | node.network.linux.firewall.HALF_CLOSED_TIMEOUT_MIN_S
concepts/networking | leads to at most {count} replicas | node.network.core.table.ranges.RANGE_BACKENDS_MAX
concepts/networking | or gets it within {time} | node.network.network.CHECK_PERIOD_S
concepts/networking | up to about {time} after Docker starts | node.network.core.check_triggers.INTERVAL_MAX_S
concepts/networking | MTU {count} bytes smaller | node.network.core.steps.ENCAPSULATION_BYTES
concepts/networking | encryption takes another {count}. | node.network.core.wireguard.WIREGUARD_BYTES
concepts/placement | up to {count} mounts of network | node.resources.core.mounts.MOUNTS_MAX
concepts/placement | groups of up to {count} tasks | scheduler.planning.placement.moves.balancing.PART_TASKS_MAX
concepts/rolling-updates | a response that pauses for {time} | node.core.running_requests.STREAM_PAUSE_MAX_S
concepts/rolling-updates | A member of a set waits at most {time} | node.agent.tasks.draining.MEMBER_DRAIN_MAX_S
concepts/rolling-updates | not used in the last {time} | node.agent.port_monitor._USE_MEMORY_S
concepts/rolling-updates | a backlog of {count} or less | node.network.linux.socket_probe._ONE_SHOT_BACKLOG_MAX
concepts/rolling-updates | at most {time} for other requests | node.agent.tasks.draining.LAST_REQUESTS_TIMEOUT_S
concepts/rolling-updates | crashed in the {time} before | scheduler.planning.reconcile.release_review._STEADY_UPTIME_S
concepts/rolling-updates | for `pause` and at least {time_words} | scheduler.planning.rollout.canary.CLOSED_PORT_TIMEOUT_MIN_S
concepts/rolling-updates | with at least {count} failures | scheduler.planning.rollout.canary.ROLLBACK_ERROR_COUNT_MIN
reference/compose | may have {count} values | compose.parse.yaml_text.PROJECT_VALUES_MAX
reference/compose | values and {size} of text | compose.parse.yaml_text.PROJECT_CHARACTERS_MAX
reference/compose | may have {count} configs and secrets | compose.project.contradictions.CONFIGS_AND_SECRETS_MAX
reference/compose | label file may have {size} | compose.parse.dotenv.ENV_FILE_BYTES_MAX
reference/compose | may have {count} lines | compose.canonical.config.ENV_LINES_MAX
reference/compose | lines and {size}, where | compose.canonical.config.ENV_TOTAL_BYTES_MAX
reference/compose | may have up to {count} containers | node.features.takeovers.inspection.CONTAINERS_MAX
reference/compose | that has run for {time}, or | node.agent.core.restarts.STABLE_AFTER_S
reference/compose | the wait starts at {time} | node.agent.core.restarts.RESTART_DELAY_MIN_S
reference/compose | up to `delay` ({time}) | model.service.RestartPolicy.delay_s
reference/compose | doubles up to {count} s | node.agent.core.restarts.RESTART_DELAY_MAX_S
reference/compose | is lower, but at least {count} | node.runtime.processes.DEFAULT_PIDS_MIN
reference/compose | grace period of at least {time} | node.agent.tasks.lifecycle.PRE_STOP_TIMEOUT_MIN_S
reference/compose | A wait ends after {time} | cli.commands.compose.WAIT_TIMEOUT_S
reference/docker-api | up to {word} earlier containers | scheduler.state.core.task_history.EARLIER_ATTEMPTS_MAX
reference/docker-api | and {word} replaced tasks | scheduler.planning.round.replaced_tasks.HISTORY_PER_SLOT_MAX
reference/docker-api | at most {count} characters | docker_api.core.entries._PATTERN_LENGTH_MAX
reference/docker-api | and {word} repetitions or groups | docker_api.core.entries._PATTERN_BRANCH_POINTS_MAX
reference/docker-api | wait up to {time} for the next one | docker_api.cluster._LEADER_TIMEOUT_S
reference/metrics | appear up to {time} after it starts | node.resources.monitor.MEASURE_INTERVAL_S
reference/thresholds | up to a round trip of {time} | node.gossip.core.members.observations.PATH_DELAY_MAX_S
reference/x-dray | `shared_with` lists up to {count} | compose.schema.xdray_keys.LIST_LENGTH_MAX
reference/x-dray | at least {time} longer than | data.replication._LOSS_MARGIN_S
"""  # noqa: E501 - one row for each figure

NUMBER_WORDS = ("no", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine", "ten")


def format_time_in_words(time_s):
    """Return a duration as "an hour" or "six hours"."""
    number, unit = format_time(time_s).split()
    if number == "1":
        return f"an {unit}" if unit == "hour" else f"a {unit}"
    return f"{NUMBER_WORDS[int(number)]} {unit}"


FORMATS = {
    "count": lambda number: f"{number:,.10g}",
    "word": lambda number: NUMBER_WORDS[int(number)],
    "percent": lambda fraction: f"{100 * fraction:g} %",
    "size": format_size,
    "time": format_time,
    "time_words": format_time_in_words,
    "minutes": lambda time_s: f"{time_s / 60:g}",
}


def read(path):
    """Return a constant below `dray`, or a dataclass's default.

    Further names select an attribute, a key or an index: `BACKOFF.max_s`, `DELAYS_S.0`.
    """
    module, names = re.split(r"\.(?=_?[A-Z])", path, maxsplit=1)
    value = pkgutil.resolve_name(f"dray.{module}:")
    for name in names.split("."):
        if isinstance(value, type):
            value = next(field.default for field in dataclasses.fields(value) if field.name == name)
        elif isinstance(value, dict):
            value = value[name]
        else:
            value = value[int(name)] if name.isdigit() else getattr(value, name)
    return value


def compute_figures_of_guides():
    """Return by page the words and values of the guides' figures that follow from constants."""
    shutdown_s = read("node.settings.NodeSettings.shutdown_timeout_s")
    ipv6_mtu = IPV6_MTU_MIN + ENCAPSULATION_BYTES
    service_logs = read("node.runtime.docker.core.log_rotation._SERVICE_LIMITS")
    job_logs = read("node.runtime.docker.core.log_rotation._JOB_LIMITS")
    return {
        "guides/entry-nodes": {
            "stops responding for about {time_words}": (
                public_addresses.FAILURES_MAX * address_probe.PROBE_INTERVAL_S
            ),
            "`poweroff` | for at most {time}": shutdown_s * shutdown.VISITORS_SHARE,
        },
        "guides/images": {
            "about {percent} of its disk stays free": 2 * disk_space.REQUIRED_FREE_FRACTION,
            "or {size} if that is less": 2 * disk_space.REQUIRED_FREE_BYTES_CAP,
        },
        "guides/local-directories": {"files and {count} GB": directories.BYTES_MAX / 1e9},
        "guides/monitoring": {
            "its published ports | up to {minutes} min": (
                START_GRACE_S + route_failures.WRONG_PORT_GRACE_S
            ),
            "is still running | {count} h": RUN_GRACE_S / 3_600,
            "accepts up to {count} more": (
                read("scheduler.features.alerts.core.tracking.OPEN_PROBLEMS_MAX") // 2
            ),
            "keeps {word} log files": int(service_logs["max-file"]),
            "log files of {count} MB each": int(service_logs["max-size"].removesuffix("m")),
            "a job's container keeps {word} of": int(job_logs["max-file"]),
            "of {count} GB each": int(job_logs["max-size"].removesuffix("g")),
        },
        "guides/networks": {
            "MTU must be at least {count},": ipv6_mtu,
            "or {count} with encryption": ipv6_mtu + WIREGUARD_BYTES,
            "a relayed path needs an MTU of {count}": (
                read("node.network.core.mesh.layout.MESH_MTU")
                + ENCAPSULATION_BYTES
                + 2 * WIREGUARD_BYTES  # the tunnel to the peer runs inside that to the relay
            ),
        },
        "guides/operate-a-cluster": {
            "| {time} | an entry node stops": shutdown_s * shutdown.VISITORS_SHARE,
            "| {time} | the remaining containers": shutdown_s * shutdown.SERVING_SHARE,
            "| {time} | every container": shutdown_s * shutdown.ORDERED_STOP_SHARE,
        },
        "guides/replication": {
            "had changed within {time_words}": (
                read("node.volumes.capture.changes._WRITE_DURATION_MAX_NS") / 1e9
            ),
            "until it has {count} to": sizing.HEADROOM_BYTES_MIN / 2**30,
            "to {count} GiB free": sizing.RESERVE_BYTES_MAX * sizing.HEADROOM_RESERVES_MIN / 2**30,
        },
        "guides/troubleshooting": {
            "keep failing for about {time}": (
                route_failures.LASTING_PERIODS_MIN * traffic.BUCKET_WIDTH_S
            ),
        },
        "guides/volumes": {
            "dray waits {count} s instead": VOLUME_LOSS_GRACE_S + DEFAULT_FAILOVER_SILENCE_S,
        },
    }


def compute_other_figures():
    """Return the same for the concepts and the reference."""
    drift_factor = read("scheduler.features.volumes.core.delays._CLOCK_DRIFT_FACTOR")
    extension_s = (DEFAULT_FAILOVER_SILENCE_S - replication.REVOCATION_SILENCE_S) / drift_factor
    full_lease_loss_s = find_least_loss_s(VolumeSpec("", "")) + DEFAULT_INTERVAL_S / 2 + extension_s
    daemon_memory = read("host.core.units._LATER_SETTINGS.MemoryMin")
    return {
        "concepts/architecture": {
            "up to {count} MiB of each": int(daemon_memory.removesuffix("M")),
            "`MemoryMin` to {count} MiB": read("host.core.units._PROTECTED_BYTES_MAX") / 2**20,
        },
        "concepts/failover": {"a `volume_loss` below {count} s": round(full_lease_loss_s)},
        "concepts/networking": {
            "the first {word} under `dns:`": read("node.dns.core.resolv_conf.NAMESERVERS_MAX") - 1,
        },
        "concepts/rolling-updates": {
            "such a port for {time} plus": ExpectedPorts(startup_s=0).standby_after_s,
        },
        "reference/compose": {
            "longer than {word} characters": (
                read("compose.parse.redaction._REDACTED_LENGTH_MIN") - 1
            ),
        },
        "reference/thresholds": {
            "`docker_away` within {time}": monitor.ENGINE_PING_INTERVAL_S + monitor.PING_TIMEOUT_S,
        },
        "reference/x-dray": {
            "or {time} after its lease": SINGLETON_FAILOVER_WAIT_S - node_messages.GRANT_S,
        },
    }


def list_derived_figures():
    """Return the page, the words and the value of each figure that is computed from constants."""
    values_by_page = compute_figures_of_guides() | compute_other_figures()
    return [(page, *item) for page, values in values_by_page.items() for item in values.items()]


@functools.cache
def read_page(name):
    """Return a page of the manual on one line."""
    return " ".join((tree.TOP / f"docs/{name}.md").read_text().split())


def check_figure(page, words, value):
    """Assert that a page has the words, with the value in place of their one placeholder."""
    before, kind, after = re.split(r"[{}]", words)
    text = before + FORMATS[kind](value) + after
    is_found = text in read_page(page)  # a variable, so that a failure does not print the page
    assert is_found, f"docs/{page}.md lacks {text!r}"


@pytest.mark.parametrize("row", FIGURES.strip().splitlines())
def test_a_page_has_the_value_of_the_code(row):
    """If this fails, correct the page, or the row if only the words have changed."""
    page, *words, constant = row.split(" | ")  # the words may span the cells of a table
    check_figure(page, " | ".join(words), read(constant))


@pytest.mark.parametrize(("page", "words", "value"), list_derived_figures())
def test_a_page_has_the_value_that_follows_from_the_code(page, words, value):
    """If this fails, correct the page, or the formula if the code computes the value otherwise."""
    check_figure(page, words, value)
