"""Kills a node before one of its syncs. Each durable step ends with one, so a test can interrupt all steps in turn."""

import subprocess

LIBRARY = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static atomic_int is_counting, syncs;

static int count(const char *name, int file) {
    if (is_counting && ++syncs == atoi(getenv("KILL_AT_SYNC"))) raise(SIGKILL);
    return ((int (*)(int))dlsym(RTLD_NEXT, name))(file);
}
int fsync(int file) { return count("fsync", file); }
int fdatasync(int file) { return count("fdatasync", file); }

static int contains(const void *data, size_t size, const char *variable) {
    return memmem(data, size, getenv(variable), strlen(getenv(variable))) != NULL;
}

ssize_t write(int file, const void *data, size_t size) {
    ssize_t written = ((ssize_t (*)(int, const void *, size_t))dlsym(RTLD_NEXT, "write"))(file, data, size);
    if (file == STDERR_FILENO && contains(data, size, "COUNT_AFTER_LINE")) is_counting = 1;
    if (file == STDERR_FILENO && contains(data, size, "KILL_AFTER_LINE")) raise(SIGKILL);
    return written;
}
"""


class Killer:
    """A library that replaces functions of the C library in a node."""

    def __init__(self, folder):
        self.library = folder / "killer.so"
        subprocess.run(
            ["cc", "-shared", "-fPIC", "-o", self.library, "-x", "c", "-", "-ldl"], input=LIBRARY, text=True, check=True
        )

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
