"""The data of every release as files, and the test that opens them with today's code."""
