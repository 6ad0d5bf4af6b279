"""Leader election, and the leader's loops: scheduling rounds, autoscaling and etcd maintenance."""
