"""A node's event, audit and engine logs: writing, rotating and reading them."""
