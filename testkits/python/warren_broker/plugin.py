"""The fixtures for pytest, which finds them when the package is installed."""

import pytest

from . import Broker


@pytest.fixture(scope="session")
def warren_options():
    """Further options of `warren server`. Override this fixture to pass a configuration."""
    return []


@pytest.fixture(scope="session")
def warren_session(warren_options):
    """One broker for all tests."""
    with Broker(*warren_options) as broker:
        yield broker


@pytest.fixture
def warren(warren_session):
    """The broker, without the connections, queues and advances of earlier tests."""
    warren_session.reset()
    return warren_session
