"""Old module names. `dray.__path__` includes this directory, so `import dray.heaps` works."""
