"""The metrics of containers, from cgroup v1 and v2 files to Prometheus' text format."""

from __future__ import annotations

import gzip
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from prometheus_client.parser import text_string_to_metric_families

from dray.daemon.exposition import build_families, render_compressed
from dray.model import NetworkMode, ResourceLimits
from dray.node.agent.core.task import TaskState
from dray.node.features.monitoring.core.containers import METRICS, list_container_samples
from dray.node.resources.core.capacity import ContainerCounters
from dray.node.resources.proc_files import CgroupFiles, read_container_counters
from tests.support.builders import a_service, a_slot, task_id

NO_PID = 2**22 + 1
V1 = {
    "cpu": "7000000000\n",
    "cpuacct.stat": "user 400\nsystem 300\n",
    "cpu.stat": "nr_periods 9\nnr_throttled 2\nthrottled_time 500000000\n",
    "memory.stat": "cache 1\nrss 1\ntotal_cache 30\ntotal_rss 20\ntotal_inactive_file 10\n",
    "memory.oom_control": "oom_kill_disable 0\nunder_oom 0\noom_kill 1\n",
    "io": "8:0 Read 5\n8:0 Write 6\n8:0 Total 11\nTotal 11\n",
}
V2 = {
    "cpu": "usage_usec 7000000\nuser_usec 4000000\nsystem_usec 3000000\n"
    "nr_periods 9\nnr_throttled 2\nthrottled_usec 500000\n",
    "memory.stat": "anon 20\nfile 30\nfile_mapped 1\ninactive_anon 1\ninactive_file 10\n",
    "memory.events": "low 0\nhigh 0\nmax 4\noom 2\noom_kill 1\noom_group_kill 0\n",
    "io": "8:0 rbytes=5 wbytes=6 rios=1 wios=1\n",
}
COUNTERS = ContainerCounters("/docker/c", 7.0, 4.0, 3.0, 9, 2, 0.5, 50, 40, 20, 30, 1, 3, 5, 6)
TEMPLATE = a_service().task


@pytest.mark.parametrize("files", [V1, V2], ids=["v1", "v2"])
def test_both_cgroup_versions_give_the_same_counters(tmp_path: Path, files: dict[str, str]):
    """A container whose cgroup has gone has none."""
    for name, text in {**files, "memory": "50\n", "pids": "3\n"}.items():
        (tmp_path / name).write_text(text)
    paths = (tmp_path / name for name in ("cpu", "memory", "memory.stat", "pids", "io"))
    group = CgroupFiles(NO_PID, *paths, files is V2, "/docker/c", tmp_path / "cpu.stat")
    assert read_container_counters(group) == COUNTERS
    group.memory.unlink()
    assert read_container_counters(group) is None


def export(template, copies=1):
    """Return a container's samples as Prometheus parses them."""
    task = TaskState(task_id(1), a_slot(1), started_unix_s=5.0)
    samples = [*list_container_samples(task, template, COUNTERS, "n1", 9.0)] * copies
    collector = SimpleNamespace(collect=lambda: build_families(METRICS, samples))
    text = gzip.decompress(render_compressed(collector)).decode()
    return [sample for family in text_string_to_metric_families(text) for sample in family.samples]


def test_limits_are_exported_as_cadvisor_does():
    """Without limits, that of memory is 0 and that of the CPU is absent."""
    container = replace(TEMPLATE.container, limits=ResourceLimits(500, 64))
    limited = {item.name: item.value for item in export(replace(TEMPLATE, container=container))}
    assert limited["container_spec_cpu_quota"] / limited["container_spec_cpu_period"] == 0.5
    assert limited["container_spec_memory_limit_bytes"] == 64
    assert limited["container_cpu_cfs_throttled_seconds_total"] == 0.5
    plain = {item.name: item.value for item in export(TEMPLATE)}
    assert plain["container_spec_memory_limit_bytes"] == 0
    assert "container_spec_cpu_quota" not in plain


def test_a_host_network_container_has_no_network_metrics():
    """With `network_mode: host` there are no network metrics."""
    name = "container_network_receive_bytes_total"
    assert name in {item.name for item in export(TEMPLATE)}
    on_host = replace(TEMPLATE, network_mode=NetworkMode.HOST)
    assert name not in {item.name for item in export(on_host)}


def test_label_values_are_escaped_and_no_series_repeats():
    """Either would make Prometheus reject the whole scrape."""
    text = 'a"} 1\nup{b="\\'
    container = replace(TEMPLATE.container, image=replace(TEMPLATE.container.image, reference=text))
    samples = export(replace(TEMPLATE, container=container), copies=2)
    assert {item.labels["image"] for item in samples} == {text}
    assert len(samples) == len({item.name for item in samples})
