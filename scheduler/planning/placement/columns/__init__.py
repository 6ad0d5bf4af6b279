"""The cluster and the requests of tasks as numpy columns, with one row per node."""
