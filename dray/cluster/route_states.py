"""Defines the states of ingress routes."""

import enum


class RouteState(enum.StrEnum):
    """The values of `RouteStatus.state`, a string so that an older client can show a newer one."""

    UP = "up"
    FAILING = "failing"
    DOWN = "down"
    UNKNOWN = "unknown"
