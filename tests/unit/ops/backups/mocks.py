"""Mocks for testing the decisions of the backup jobs without a database."""

from unittest.mock import MagicMock

HOUR, DAY = 3600, 86400
#: The start of a mock clock. It is the start of a minute, so whole seconds later are almost exact as tids.
NOW = 1_200_000_000.0


class MockClock:
    """Replaces the `time` module in the given modules."""

    def __init__(self, monkeypatch, *modules):
        self.now, self.pauses = NOW, []
        self.sleep = self.pauses.append
        self.time = self.monotonic = lambda: self.now
        for module in modules:
            monkeypatch.setattr(module, "time", self)


def mock_names(monkeypatch, module, names):
    """Replace the space-separated `names` in a module with the attributes of one mock, and return that mock."""
    mocks = MagicMock()
    for name in names.split():
        monkeypatch.setattr(module, name, getattr(mocks, name))
    return mocks


def attempt(function, *args, **kwargs):
    """Return the result of a call, or the class of its error."""
    try:
        return function(*args, **kwargs)
    except Exception as error:
        return type(error)
