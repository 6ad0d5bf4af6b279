"""Which nodes may take a task, and why the others may not."""
