"""The hubs' exception."""


class HubError(Exception):
    """A repository, folder or address that cannot be served; the message is one line."""
