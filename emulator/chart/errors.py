"""The chart renderer's exception."""


class ChartError(Exception):
    """A chart cannot be rendered here; the message says where and what is wrong."""

    def __init__(self, message: str, *, place: str = "") -> None:
        """`place` is the template and line, where known."""
        if place:
            message = f"{place}: {message}"
        super().__init__(message)
        self.place = place
