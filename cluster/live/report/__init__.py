"""The report of a live run: an HTML page and a summary for the terminal."""
