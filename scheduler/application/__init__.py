"""What features are built on: how they declare RPCs, loops and checks, and what they share."""
