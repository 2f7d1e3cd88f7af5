"""The host calls, with one module for each interface. A component imports only those that its app imports."""

from ._calls import HostError

__all__ = ["HostError"]
