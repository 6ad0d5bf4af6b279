"""The member list, and what this node has observed of each member."""
