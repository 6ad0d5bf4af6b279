"""Records eight days of usage and requests, and serves them."""
