"""dray and Docker Swarm in turn on the same hosts, in what people feel every day."""
