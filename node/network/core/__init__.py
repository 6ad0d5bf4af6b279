"""Pure network logic: the desired and observed state of the host, and the steps between them."""
