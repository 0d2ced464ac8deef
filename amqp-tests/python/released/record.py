"""What the checker must know about some data, apart from what the states say. It is saved with the data."""

import dataclasses
import json


@dataclasses.dataclass
class Record:
    """Times are those of the nodes, in Unix seconds."""

    is_killed: bool
    began: float
    deadline: float
    ended: float = 0.0
    # A delay is calculated a moment before it begins, so it can end up to this long after the deadline.
    slack_s: float = 0.0
    # Whether the data is a copy by `archives.copy`. A node marks all messages of a copy as redelivered.
    is_copy: bool = False
    # The vhost and the name of each state.
    states: list = dataclasses.field(default_factory=list)

    def save(self, folder):
        (folder / "record.json").write_text(json.dumps(dataclasses.asdict(self)))

    @classmethod
    def load(cls, folder):
        return cls(**json.loads((folder / "record.json").read_text()))
