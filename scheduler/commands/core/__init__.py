"""Pure logic that turns each API write into a store transaction (a `Draft`)."""
