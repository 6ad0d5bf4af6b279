"""Pure logic of the leader's node protocol: admission, sessions, reports and node conditions."""
