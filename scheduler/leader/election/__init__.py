"""Leader election over etcd: a pure state machine, and the driver that performs its effects."""
