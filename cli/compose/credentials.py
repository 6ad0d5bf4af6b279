"""Re-exports the reader of Docker registry credentials, which the CLI and the nodes share."""

from dray.access.registry_logins import credentials_of

__all__ = ["credentials_of"]
