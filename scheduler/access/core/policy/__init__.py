"""The tenant policy: what the projects of a tenant may ask of a node."""
