"""Commands that test real clusters: demo, examples, benchmark, scenarios and chaos."""
