"""Commands that the node answers or edits itself, instead of passing them to the engine unchanged."""

HOLDS_SHARED_STATE = False  # in all modules of this package
