"""Parameters and errors of API calls."""

from collections.abc import Callable
from typing import Any

import pytest
from botocore.exceptions import ClientError

NEW = {"NodeType": "db.r7g.large", "ACLName": "open-access"}


def fault(call: Callable[..., Any], **parameters: Any) -> str:
    """Make a call that must fail, and return its error code."""
    with pytest.raises(ClientError) as caught:
        call(**parameters)
    assert "this is a bug" not in str(caught.value)
    return str(caught.value.response["Error"]["Code"])
