"""Attributes whose changes reach the native path without a call by the code that assigns them."""

from typing import Protocol


class Publisher(Protocol):
    def publish_state(self) -> None: ...


class Published[T]:
    """A descriptor that calls its owner's `publish_state` whenever the attribute gets a different value."""

    def __init__(self, initial: T) -> None:
        self._initial = initial

    def __set_name__(self, owner_class: type, name: str) -> None:
        self._stored_as = f"_published_{name}"

    def __get__(self, owner: Publisher, owner_class: type | None = None) -> T:
        return getattr(owner, self._stored_as, self._initial)

    def __set__(self, owner: Publisher, value: T) -> None:
        if value != self.__get__(owner):
            setattr(owner, self._stored_as, value)
            owner.publish_state()
