"""The registry logins that commands send along; nodes read their own in the same way."""

from dray.registry_logins import credentials_of

__all__ = ["credentials_of"]
