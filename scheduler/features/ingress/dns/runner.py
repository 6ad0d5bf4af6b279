"""Runs the worker process that calls a DNS provider."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Sequence
from dataclasses import asdict
from typing import Final

from dray.errors import FailedPrecondition
from dray.scheduler.features.ingress.dns.core.jobs import Job, Outcome
from dray.scheduler.store.core.dns_records import DnsZoneRecord
from dray.scheduler.store.core.sealing import Sealer
from dray.utils.processes import Worker
from dray.utils.programs import DEVNULL

JOB_TIMEOUT_S: Final = 60.0
_WORKER_COMMAND: Final = (sys.executable, "-P", "-m", "dray.scheduler.features.ingress.dns.worker")


async def run_jobs(zone: DnsZoneRecord, sealer: Sealer, jobs: Sequence[Job]) -> list[Outcome]:
    """Return the outcome of each job. The credentials go through a pipe: arguments are public."""
    outcomes: list[Outcome] = []
    failure = ""
    try:
        request = {
            "zone": zone.zone,
            "provider": zone.provider,
            "server": zone.server,
            "credentials": sealer.unseal(zone).credentials.decode(),
            "jobs": list(map(asdict, jobs)),
        }
        async with await Worker.start(_WORKER_COMMAND, stderr=DEVNULL) as worker:
            worker.stdin.write(json.dumps(request).encode())
            worker.stdin.close()
            for _ in jobs:
                async with asyncio.timeout(JOB_TIMEOUT_S):
                    outcomes.append(Outcome(**json.loads(await worker.stdout.readline())))
            async with asyncio.timeout(JOB_TIMEOUT_S):
                await worker.finish()
    except TimeoutError:
        failure = f"the provider did not finish within {JOB_TIMEOUT_S:g} s"
    except OSError as error:
        failure = f"cannot start the DNS worker: {error.strerror}"
    except ValueError:
        failure = "the DNS worker has crashed"
    except FailedPrecondition as error:
        failure = error.message
    return outcomes + [Outcome(error=failure)] * (len(jobs) - len(outcomes))
