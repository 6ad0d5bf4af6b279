"""Pure logic that only the RPCs and checks of projects need."""
