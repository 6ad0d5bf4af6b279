"""The exchanges between nodes: probes, suspicion and anti-entropy."""
