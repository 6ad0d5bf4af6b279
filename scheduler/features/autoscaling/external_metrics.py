"""Collects external autoscaling metrics, from Prometheus queries and commands run in containers.

Each measurement runs in the background, and its result is used from the autoscaler's next poll on.
A failure gives a result without a value, which never scales a service down.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeAlias

from dray.clock import Clock
from dray.cluster.relay_messages import OpenRelay
from dray.errors import DrayError
from dray.model import Autoscale, EnvVar, QueueTarget, ServiceKey
from dray.scheduler.features.autoscaling.prometheus import ServingTaskLookup, query_prometheus
from dray.scheduler.planning.reconcile import AssignedTask
from dray.scheduler.planning.scaling.metric_values import MetricValue, parse_queue_output
from dray.scheduler.state.core.interfaces import RelayBroker
from dray.utils.http_client import HttpError
from dray.views import ExecOutput, ExecStart, TaskTarget

MEASURE_INTERVAL_S: Final = 15.0
MEASURE_TIMEOUT_S: Final = 5.0
_OUTPUT_BYTES_MAX: Final = 65_536  # far more than one number needs
_CONCURRENCY_MAX: Final = 32
_TIMEOUT_WRAPPER_SCRIPT: Final = (  # otherwise hung commands would pile up in the container
    f"timeout {MEASURE_TIMEOUT_S:g} true 2>/dev/null && "
    f'exec timeout {MEASURE_TIMEOUT_S:g} /bin/sh -c "$0"; '
    'exec /bin/sh -c "$0"'
)
_MeasureFunction: TypeAlias = Callable[[], Awaitable[MetricValue]]


@dataclass(slots=True)
class _Measurement:
    """A measurement's last result; due again `MEASURE_INTERVAL_S` after `started_at_s`."""

    started_at_s: float
    last_value: MetricValue
    is_in_progress: bool = True  # still in progress


class ExternalMetrics:
    """The external metrics of one leader term."""

    def __init__(self, relays: RelayBroker, clock: Clock, hosts: Sequence[str] = ()) -> None:
        """Start with no measurements.

        Args:
            hosts: Prometheus hosts that a service may name, besides the services of its project.
        """
        self._relays = relays
        self._allowed_prometheus_hosts = hosts
        self._clock = clock
        self._measurements: dict[tuple[ServiceKey, object], _Measurement] = {}
        self._semaphore = asyncio.Semaphore(_CONCURRENCY_MAX)

    def drop_unused_measurements(self) -> None:
        """Drop measurements that are no longer requested, because their service left or changed."""
        due_at_s = self._clock.monotonic_s() - 2 * MEASURE_INTERVAL_S
        for key, last in tuple(self._measurements.items()):
            if last.started_at_s < due_at_s and not last.is_in_progress:
                del self._measurements[key]

    def poll_metric_values(
        self,
        key: ServiceKey,
        autoscale: Autoscale,
        serving: AssignedTask | None,
        find_serving_task: ServingTaskLookup,
        group: asyncio.TaskGroup,
        environment: Sequence[EnvVar] = (),
    ) -> dict[str, MetricValue]:
        """Return the latest results by target, and start the measurements that are due.

        Args:
            serving: One of its serving tasks, or None.
            group: Runs the measurements.
            environment: The service's variables, whose values a problem must not quote.
        """
        results = {}
        if autoscale.prometheus is not None:
            measure = partial(
                query_prometheus,
                autoscale.prometheus,
                self._allowed_prometheus_hosts,
                find_serving_task,
                self._relays,
            )
            results["prometheus"] = self._get_value_and_refresh(
                key, autoscale.prometheus, measure, group
            )
        if autoscale.queue is not None:
            measure = partial(self._measure_queue_length, autoscale.queue, serving, environment)
            results["queue"] = self._get_value_and_refresh(key, autoscale.queue, measure, group)
        return results

    def _get_value_and_refresh(
        self,
        key: ServiceKey,
        target: object,
        measure: _MeasureFunction,
        group: asyncio.TaskGroup,
    ) -> MetricValue:
        measurement, now_s = self._measurements.get((key, target)), self._clock.monotonic_s()
        if measurement is None or (
            not measurement.is_in_progress
            and now_s >= measurement.started_at_s + MEASURE_INTERVAL_S
        ):
            last = (
                MetricValue(problem="it has not been measured yet")
                if measurement is None
                else measurement.last_value
            )
            measurement = self._measurements[key, target] = _Measurement(now_s, last)
            group.create_task(
                self._run_measurement(measurement, measure), name=f"measure of {key.service}"
            )
        return measurement.last_value

    async def _run_measurement(self, measurement: _Measurement, measure: _MeasureFunction) -> None:
        async with self._semaphore:
            try:
                async with asyncio.timeout(MEASURE_TIMEOUT_S):
                    measurement.last_value = await measure()
            except TimeoutError:
                measurement.last_value = MetricValue(
                    problem=f"it timed out after {MEASURE_TIMEOUT_S:g} s"
                )
            except DrayError as error:
                measurement.last_value = MetricValue(problem=str(error))
            except (OSError, ValueError, HttpError) as error:
                measurement.last_value = MetricValue(problem=f"it cannot be measured: {error}")
            finally:
                measurement.is_in_progress = False

    async def _measure_queue_length(
        self, target: QueueTarget, serving: AssignedTask | None, environment: Sequence[EnvVar]
    ) -> MetricValue:
        """Run a command in a container, and read the number that it prints."""
        if serving is None:
            return MetricValue(problem="no replica is ready")
        start = ExecStart(
            TaskTarget(serving.task.task_id),
            command=("/bin/sh", "-c", _TIMEOUT_WRAPPER_SCRIPT, target.command),
        )
        output, exit_code = b"", None
        async with self._relays.open(serving.node_id, OpenRelay(exec=start)) as relay:
            async for chunk in relay.output():
                assert isinstance(chunk, ExecOutput), chunk
                output += chunk.stdout or b""
                exit_code = chunk.exit_code if chunk.exit_code is not None else exit_code
                if len(output) > _OUTPUT_BYTES_MAX:
                    return MetricValue(problem="the command printed more than a number")
        return parse_queue_output(output, exit_code, (item.value or "" for item in environment))
