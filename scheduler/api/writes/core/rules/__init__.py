"""What a write of a project must obey or is given: addresses, ports, names, quotas, volumes."""
