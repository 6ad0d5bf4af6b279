"""The archive and the manifest of a volume, which nodes write and the command verifies."""

__all__: list[str] = []
