"""The command `warren`, which pip installs with the wheel."""

import os
import pathlib
import sys


def main():
    """Replaces this process by the program, so that signals and the exit code need no forwarding."""
    os.execv(pathlib.Path(__file__).with_name("warren"), ["warren", *sys.argv[1:]])


if __name__ == "__main__":
    main()
