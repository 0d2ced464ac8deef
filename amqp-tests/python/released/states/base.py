"""The steps that the writer and the checker take with each kind of state."""


class State:
    """One kind of state in one vhost. Each step follows a restart of the nodes, and gets a new object."""

    def __init__(self, client, record):
        self.client, self.record = client, record

    def write(self):
        """Creates the state with the released program."""
        raise NotImplementedError

    def use(self):
        """Runs after the first start of the program under test, which is then killed. It may add to the state."""

    def check(self):
        """Runs after the second start, and may consume the state."""
        raise NotImplementedError


class Delay(State):
    """A state that changes at `record.deadline`. The checker calls `check` when it has seen that happen in time."""

    def remaining_ms(self):
        """Returns the length of a delay that begins now and ends at the deadline."""
        return round((self.record.deadline - self.client.nodes.clock.now()) * 1000)

    def announced_ms(self):
        """Returns the deadlines that the HTTP API shows, or `None` if it does not show this kind."""
        return

    def progress(self):
        """Returns how many of the state's delays have ended, and how many it has."""
        raise NotImplementedError
