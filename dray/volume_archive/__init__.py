"""The tar archive and manifest formats of a volume, written by nodes and verified by the CLI."""

__all__: list[str] = []
