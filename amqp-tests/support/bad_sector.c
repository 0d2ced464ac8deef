// Preloaded into a broker, this makes each read of one sector of one file fail with EIO, as a failing disk does.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>

// The time of the last change tells the file from a later one that has got the same inode.
static int touches_sector(int file, off_t from, size_t length) {
    struct stat status;
    if (fstat(file, &status) != 0 || !S_ISREG(status.st_mode)) return 0;
    if (status.st_ino != strtoull(getenv("SECTOR_INODE"), NULL, 10)) return 0;
    if (status.st_mtim.tv_nsec != atol(getenv("SECTOR_CHANGED_NS"))) return 0;
    off_t sector = atoll(getenv("SECTOR_OFFSET")) / 512 * 512;
    if (from < 0) from = lseek(file, 0, SEEK_CUR);
    if (from >= sector + 512 || from + (off_t)length <= sector) return 0;
    errno = EIO;
    return 1;
}

ssize_t read(int file, void *buffer, size_t length) {
    ssize_t (*next)(int, void *, size_t) = dlsym(RTLD_NEXT, "read");
    return touches_sector(file, -1, length) ? -1 : next(file, buffer, length);
}

ssize_t pread64(int file, void *buffer, size_t length, off64_t from) {
    ssize_t (*next)(int, void *, size_t, off64_t) = dlsym(RTLD_NEXT, "pread64");
    return touches_sector(file, from, length) ? -1 : next(file, buffer, length, from);
}

ssize_t pread(int file, void *buffer, size_t length, off_t from) {
    return pread64(file, buffer, length, from);
}
