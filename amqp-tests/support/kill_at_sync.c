// Kills a broker before its sync number KILL_AT_SYNC. With COUNT_AFTER_LINE, syncs are counted only after that text in the log.
// The text in KILL_AFTER_LINE kills it at once.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static atomic_int is_counting, syncs;

static int count(const char *name, int file) {
    int counts = is_counting || !getenv("COUNT_AFTER_LINE");
    if (counts && ++syncs == atoi(getenv("KILL_AT_SYNC"))) raise(SIGKILL);
    return ((int (*)(int))dlsym(RTLD_NEXT, name))(file);
}
int fsync(int file) { return count("fsync", file); }
int fdatasync(int file) { return count("fdatasync", file); }

static int contains(const void *data, size_t size, const char *variable) {
    const char *text = getenv(variable);
    return text && memmem(data, size, text, strlen(text));
}

ssize_t write(int file, const void *data, size_t size) {
    ssize_t written = ((ssize_t (*)(int, const void *, size_t))dlsym(RTLD_NEXT, "write"))(file, data, size);
    if (file == STDERR_FILENO && contains(data, size, "COUNT_AFTER_LINE")) is_counting = 1;
    if (file == STDERR_FILENO && contains(data, size, "KILL_AFTER_LINE")) raise(SIGKILL);
    return written;
}
