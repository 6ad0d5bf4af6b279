"""The cluster as one scheduler sees it: stored state, the leader's observations, and its peers."""
