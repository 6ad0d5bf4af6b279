"""Pure logic that turns host measurements into capacity, usage and faults."""
