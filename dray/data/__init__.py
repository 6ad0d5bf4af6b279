"""What counts as data, and the rules about it that the client and both daemons share."""
