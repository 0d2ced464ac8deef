"""The scripts use a prebuilt RocksDB only if it is the right one. The libraries here are small imitations."""

import os
import pathlib
import re
import shutil
import subprocess
import sys

import pytest

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="other systems always compile RocksDB")

ROOT = pathlib.Path(__file__).parents[2]
VERSION = re.search(r'name = "librocksdb-sys"\nversion = ".*\+(.*)"', (ROOT / "Cargo.lock").read_text())[1]
LIBRARY = """
#include <string>
namespace rocksdb { std::string GetRocksVersionAsString(bool) { return "%s"; } }
extern "C" {
void* rocksdb_options_create() { return nullptr; }
void rocksdb_options_set_create_if_missing() {}
void rocksdb_options_set_compression() {}
void* rocksdb_open(void*, const char*, const char** error) { *error = %s; return nullptr; }
void rocksdb_close() {}
}
"""


@pytest.fixture
def clone(tmp_path):
    """A copy of what the choice needs, with a conda client that fails and a pkg-config that sees no system library."""
    for name in ["scripts", ".cargo"]:
        shutil.copytree(ROOT / name, tmp_path / name)
    shutil.copy(ROOT / "Cargo.lock", tmp_path)
    for name in ["bin", "target"]:
        (tmp_path / name).mkdir()
    client(tmp_path, "exit 1")
    return tmp_path


def client(clone, commands):
    (clone / "bin/micromamba").write_text(f"#!/bin/sh\n{commands}\n")
    (clone / "bin/micromamba").chmod(0o755)


def library(folder, version=VERSION, error="nullptr"):
    folder.mkdir()
    command = ["c++", "-shared", "-fPIC", "-x", "c++", "-", "-o", folder / "librocksdb.so"]
    subprocess.run(command, input=LIBRARY % (version, error), text=True, check=True)
    return folder


def choose(clone, **variables):
    """Returns the folder that cargo would get, or an empty string, and what the script said."""
    variables |= {"XDG_CACHE_HOME": clone, "CARGO_TARGET_DIR": clone / "target", "PKG_CONFIG_LIBDIR": clone}
    variables["PATH"] = f"{clone}/bin:{os.environ['PATH']}"
    script = "set -euo pipefail; source scripts/env.sh; choose_rocksdb; printenv ROCKSDB_LIB_DIR >&2 || true"
    done = subprocess.run(["bash", "-c", script], cwd=clone, env=variables, capture_output=True, text=True, check=True)
    return done.stderr.strip(), done.stdout


def test_the_library_of_the_variable_is_used_unless_compiling_is_requested(clone):
    folder = library(clone / "lib")
    assert choose(clone, ROCKSDB_LIB_DIR="lib") == (str(folder), f"== using the prebuilt RocksDB {VERSION} in {folder}\n")
    assert choose(clone, ROCKSDB_LIB_DIR=folder, ROCKSDB_COMPILE="1")[0] == ""


@pytest.mark.parametrize("version, error, reason", [("7.8.3", "nullptr", "found 7.8.3"), (VERSION, '"no LZ4"', "no LZ4")])
def test_an_unsuitable_library_and_a_failed_download_leave_the_bundled_one(clone, version, error, reason):
    folder, said = choose(clone, ROCKSDB_LIB_DIR=library(clone / "lib", version, error))
    assert folder == "" and reason in said and "using the bundled RocksDB" in said


@pytest.mark.skipif(not shutil.which("pkg-config"), reason="pkg-config is not installed")
def test_the_library_of_pkg_config_is_used(clone):
    folder = library(clone / "lib")
    (clone / "rocksdb.pc").write_text(f"libdir={folder}\nName: rocksdb\nDescription: test\nVersion: {VERSION}\n")
    assert choose(clone)[0] == str(folder)


def test_a_download_happens_once(clone):
    prefix = clone / f"warren/rocksdb-{VERSION}"
    client(clone, f'mkdir "{prefix}" && mv "{library(clone / "lib")}" "{prefix}"')
    for is_first in [True, False]:
        folder, said = choose(clone)
        assert (folder, "installing" in said) == (str(prefix / "lib"), is_first)
