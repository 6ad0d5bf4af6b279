"""Pure logic: what is wrong now, and when that becomes a problem or ends."""
