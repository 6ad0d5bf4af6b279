"""The commands of every day, beside Docker Compose."""
