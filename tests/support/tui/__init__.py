"""A cluster for the screen to show: made of values, with a client that answers from them."""
