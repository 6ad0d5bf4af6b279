"""Handlers of the streaming RPCs: logs, exec, file copies and watches."""
