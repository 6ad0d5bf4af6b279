"""Lists the real applications, each with its images, its Compose project and its driver."""

from typing import Final

from benchmarks.applications.catalog import (
    celery,
    gitea,
    keycloak,
    mosquitto,
    nodered,
    postfix,
    rabbitmq,
    radicale,
    wordpress,
)

APPLICATIONS: Final = {
    module.APPLICATION.name: module.APPLICATION
    for module in (
        celery,
        gitea,
        keycloak,
        mosquitto,
        nodered,
        postfix,
        rabbitmq,
        radicale,
        wordpress,
    )
}
