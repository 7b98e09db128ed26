"""Commands that the node answers or edits itself, instead of passing them to the engine unchanged."""
