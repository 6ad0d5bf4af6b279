"""What the agent keeps on the node's disk, and in which format."""
