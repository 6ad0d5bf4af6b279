"""Lists the real applications, each with its images, its Compose project and its driver."""

from typing import Final

from benchmarks.applications.catalog import celery, radicale

APPLICATIONS: Final = {module.APPLICATION.name: module.APPLICATION for module in (celery, radicale)}
