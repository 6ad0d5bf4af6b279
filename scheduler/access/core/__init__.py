"""Pure logic for authorization and key rotation, without I/O."""
