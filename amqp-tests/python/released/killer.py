"""Kills a node before one of its syncs. Each durable step ends with one, so a test can interrupt all steps in turn."""

import subprocess
from pathlib import Path

SOURCE = Path(__file__).parents[2] / "support" / "kill_at_sync.c"


class Killer:
    """A library that replaces functions of the C library in a node."""

    def __init__(self, folder):
        self.library = folder / "killer.so"
        subprocess.run(["cc", "-shared", "-fPIC", "-o", self.library, SOURCE, "-ldl"], check=True)

    def at(self, sync, after, at_the_latest):
        """Returns the environment of a node that is killed before this sync, counted from 1 after a text in its log.

        If the node logs the text `at_the_latest` first, it is killed then.
        """
        return {
            "LD_PRELOAD": str(self.library),
            "KILL_AT_SYNC": str(sync),
            "COUNT_AFTER_LINE": after,
            "KILL_AFTER_LINE": at_the_latest,
        }
