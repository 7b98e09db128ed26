"""Commands for logs, metrics and cost estimates."""
