"""Saves the data directories of stopped nodes, and unpacks them for other nodes."""

import dataclasses
import io
import shutil
import tarfile

from .record import Record


def pack(nodes, archive):
    """Fails if the archive exists, or if the data contains a path of this machine."""
    # RocksDB's LOG files are its diagnostics, with paths.
    files = [path for data_dir in nodes.data_dirs for path in sorted(data_dir.rglob("*")) if not path.name.startswith("LOG")]
    for file in filter(lambda path: path.is_file(), files):
        assert bytes(nodes.folder) not in file.read_bytes(), f"{file} contains its path"
    # In memory first, so that a failure leaves no incomplete archive.
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:xz", preset=9) as tar:
        for path in [nodes.folder / "record.json", *nodes.data_dirs, *files]:
            tar.add(path, path.relative_to(nodes.folder), recursive=False, filter=without_owner)
    archive.parent.mkdir(exist_ok=True)
    with archive.open("xb") as file:
        file.write(packed.getvalue())


def without_owner(member):
    return member.replace(uid=0, gid=0, uname="", gname="", mtime=0, deep=False)


def unpack(archive, nodes):
    with tarfile.open(archive) as tar:
        tar.extractall(nodes.folder, filter="tar")
    accept_as_originals(nodes)


def copy(originals, nodes):
    """Gives `nodes` the data of other, stopped nodes."""
    dataclasses.replace(Record.load(originals.folder), is_copy=True).save(nodes.folder)
    for original, data_dir in zip(originals.data_dirs, nodes.data_dirs, strict=True):
        shutil.copytree(original, data_dir, ignore=shutil.ignore_patterns("*.sock"))
    accept_as_originals(nodes)


def accept_as_originals(nodes):
    for data_dir in nodes.data_dirs:
        for name in ("cluster.toml", "cluster.copy") if nodes.is_cluster else ():
            accept_as_original(data_dir / name)


def accept_as_original(membership):
    """A killed member has noted the identity of its directory, and refuses a copy, because a copy may be outdated.

    This copy stands for the directory itself, so the note is removed. The file is valid without its checksum.
    """
    lines = membership.read_text().splitlines(keepends=True)
    membership.write_text("".join(line for line in lines if not line.startswith(("# Checksum:", "used_directory"))))
