"""The node daemon: runs the containers that the scheduler assigns to this node."""
