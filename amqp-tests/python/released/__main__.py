"""Saves the data directories of a release, once. Add its line to amqp-tests/fixtures/released/commits, and then, as root on Linux:

scripts/build-released
cd amqp-tests/python && ~/.cache/warren/python/bin/python -m released FORMAT_VERSION
"""

import argparse
import os
import pathlib
import socket
import tempfile

from . import archives, writer
from .nodes import Nodes
from .releases import CASES, RELEASES


def hide_host_name():
    """RocksDB writes the host name into its files. This process and its nodes get a namespace with another one."""
    os.unshare(os.CLONE_NEWUTS)
    socket.sethostname("warren")


def main():
    releases = {release.version: release for release in RELEASES}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("version", type=int, choices=releases, help="the format version of the release")
    release = releases[parser.parse_args().version]
    missing = [case for case in CASES if not release.archive(case).exists()]
    if not missing:
        parser.error(f"the directories of version {release.version} are saved already, and must never change")
    hide_host_name()
    for case in missing:
        with tempfile.TemporaryDirectory() as folder, Nodes(pathlib.Path(folder), case.node_count) as nodes:
            writer.write(nodes, release.program(), case.is_killed)
            archives.pack(nodes, release.archive(case))
        print(f"saved {release.archive(case)}")


main()
