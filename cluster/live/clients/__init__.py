"""The client processes of a live run and of the demo, and their operation logs."""
