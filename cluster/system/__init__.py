"""Operating system services: process limits, directories and marker files."""
