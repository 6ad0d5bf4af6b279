"""Plans one scheduling round: its scope, steps, store transactions and cluster events."""
