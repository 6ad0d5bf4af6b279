"""Plans losses on copies of the state, and describes their effects."""
