"""Scenario files: their schema, parser, steps and expectations."""
