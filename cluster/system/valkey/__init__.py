"""The engine's executable, its modules and its parameters."""
