"""Pure logic that builds the API's responses from stored and observed state."""
