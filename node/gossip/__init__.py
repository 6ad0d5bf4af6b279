"""SWIM gossip for membership and service discovery: a sans-IO core and its socket driver."""
