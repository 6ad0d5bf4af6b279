"""Pure agent logic: assignments, the task state machine, restarts and published endpoints."""
