/* Preloaded into a node and its children: makes reads of one byte range of one file fail with EIO.

   BAD_SECTOR names a file that holds a `struct sector`, which may change at any time. */

#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static const volatile struct sector { uint64_t device, inode, start, end; } *bad;

__attribute__((constructor)) static void map_sector(void) {
    int descriptor = open(getenv("BAD_SECTOR"), O_RDONLY);
    bad = mmap(NULL, sizeof *bad, PROT_READ, MAP_SHARED, descriptor, 0);
    if (bad == MAP_FAILED) abort();
    close(descriptor);
}

/* An offset of -1 means the file's position. */
static int is_unreadable(int descriptor, size_t size, off_t offset) {
    struct stat file;
    if (!bad || !bad->end || fstat(descriptor, &file)) return 0;
    if (file.st_dev != bad->device || file.st_ino != bad->inode) return 0;
    uint64_t start = offset < 0 ? lseek(descriptor, 0, SEEK_CUR) : offset;
    if (start >= bad->end || start + size <= bad->start) return 0;
    errno = EIO;
    return 1;
}

ssize_t read(int descriptor, void *data, size_t size) {
    return is_unreadable(descriptor, size, -1) ? -1 : syscall(SYS_read, descriptor, data, size);
}

ssize_t pread(int descriptor, void *data, size_t size, off_t offset) {
    return is_unreadable(descriptor, size, offset) ? -1 : syscall(SYS_pread64, descriptor, data, size, offset);
}

/* RocksDB reads its manifest with this function, which does not call `read`. */
size_t(fread_unlocked)(void *data, size_t size, size_t count, FILE *file) {
    return is_unreadable(fileno(file), size * count, ftell(file)) ? 0 : fread(data, size, count, file);
}

ssize_t pread64(int descriptor, void *data, size_t size, off64_t offset) {
    return pread(descriptor, data, size, offset);
}
