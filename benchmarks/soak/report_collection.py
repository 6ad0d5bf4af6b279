"""Asks dray for what the checker compares with reality: reports, events and task records."""

from __future__ import annotations

import contextlib
import json
import time
from datetime import datetime

from benchmarks.soak.cluster import Cluster
from benchmarks.soak.history import Event, Recorder, Report, TaskRecord


def fetch_report(cluster: Cluster, command: str, service: str) -> Report:
    """Run `ps`, `status`, or `explain` of a service."""
    arguments = {
        "ps": ("-p", "shop", "--format", "json"),
        "status": ("--format", "json"),
        "explain": (f"shop/{cluster.database if service == 'db' else service}",),
    }[command]
    start = time.time()
    result = cluster.dray(command, *arguments)
    end = time.time()
    if command == "explain" and result.stdout:
        return Report(command, start, end, 0, result.stdout, service)
    with contextlib.suppress(ValueError):  # a report of trouble may come with any exit code
        return Report(command, start, end, 0, json.loads(result.stdout))
    about = service if command == "explain" else ""
    return Report(command, start, end, result.returncode or 1, result.stderr.strip()[-300:], about)


class ReasonCollector:
    """Records events and task records once each. dray keeps only the newest, so it is polled."""

    def __init__(self, cluster: Cluster, recorder: Recorder) -> None:
        self._cluster = cluster
        self._recorder = recorder
        self._sequences: set[int] = set()
        self._records: set[TaskRecord] = set()
        self._listed_at = 0.0

    def collect_events(self) -> bool:
        """Record the new events; return whether dray responded."""
        start = time.time()
        result = self._cluster.dray("events", "--tail", "1000", "--format", "json")
        if result.returncode:
            return False
        for row in json.loads(result.stdout):
            if row["sequence"] not in self._sequences:
                self._sequences.add(row["sequence"])
                at, fields = datetime.fromisoformat(row["time"]).timestamp(), row["fields"]
                text = (row["subject"], row["message"], row["reason"])
                task = (fields.get("task_id", ""), int(fields.get("attempt", 0)))
                self._recorder.add(Event(at, *text, *task, self._listed_at, time.time()))
        self._listed_at = start
        return True

    def collect_task_records(self) -> None:
        """Record why containers have ended. A new leader starts without this history."""
        result = self._cluster.dray("ps", "-a", "--format", "json")
        rows = [] if result.returncode else json.loads(result.stdout)
        current = {row["task_id"] for row in rows if not row["is_replaced"]}
        records = set()
        for row in rows:
            task, attempt = row["task_id"], row["attempt"] or 1
            if row["is_replaced"]:
                records.add(TaskRecord(task, attempt, row["reason"], task not in current))
            elif row["state"] == "running" and row["interruption"]:
                records.add(TaskRecord(task, attempt - 1, row["interruption"]))
        for record in records - self._records:
            self._recorder.add(record)
        self._records |= records
