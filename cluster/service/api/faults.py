"""API errors. Their codes come from MemoryDB's service model."""

from azimuth.cluster.errors import AzimuthError


class Fault(AzimuthError):
    """An error response with a code that AWS clients know."""

    def __init__(self, code: str, message: str, status: int = 400) -> None:
        super().__init__(message)
        self.code = code
        self.status = status


def bad_value(message: str) -> Fault:
    return Fault("InvalidParameterValueException", message)


def bad_combination(message: str) -> Fault:
    return Fault("InvalidParameterCombinationException", message)
