"""What holds tasks back from starting or moving: order, addresses, budgets, room, grants."""
