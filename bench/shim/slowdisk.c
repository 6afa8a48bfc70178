/*
 * Makes the files under some directories behave as on a slow device with a small page cache.
 *
 * SLOWDISK_CONTROL   a file that is read at each call. Its first line has two delays in microseconds: that of a write
 *                    and that of a read that misses the cache. Each further line is a directory. No file: no delays.
 *
 * The cache is a model: it holds the last 16 MiB that were read. A read with RWF_NOWAIT fails with EAGAIN on a miss.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdint.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

#include "real.h"

enum { BLOCK_BITS = 16, BLOCKS = 256 };
enum kind { WRITE, READ };

static _Atomic uint64_t cached[BLOCKS];

static long delay_us(int fd, enum kind kind)
{
    char text[4096], link[64], path[4096];
    const char *control = getenv("SLOWDISK_CONTROL");
    int saved = errno;
    int opened = control ? (int)syscall(SYS_openat, AT_FDCWD, control, O_RDONLY | O_CLOEXEC) : -1;
    long delays[2] = {0, 0}, found = 0;
    if (opened >= 0) {
        ssize_t size = syscall(SYS_read, opened, text, sizeof text - 1);
        syscall(SYS_close, opened);
        text[size > 0 ? size : 0] = 0;
        snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
        size = readlink(link, path, sizeof path - 1);
        path[size > 0 ? size : 0] = 0;
        char *rest, *line = strtok_r(text, "\n", &rest);
        if (line && sscanf(line, "%ld %ld", &delays[WRITE], &delays[READ]) == 2)
            while ((line = strtok_r(NULL, "\n", &rest)))
                if (strncmp(path, line, strlen(line)) == 0)
                    found = delays[kind];
    }
    errno = saved;
    return found;
}

static void sleep_us(long us)
{
    struct timespec left = {us / 1000000, us % 1000000 * 1000};
    while (us && nanosleep(&left, &left) != 0 && errno == EINTR)
        ;
}

/* Returns whether all blocks of the range are cached. With `fill`, they are afterwards. */
static int is_cached(int fd, off64_t position, size_t size, int fill)
{
    struct stat status;
    int all = 1;
    if (!size || fstat(fd, &status) != 0)
        return 1;
    for (uint64_t block = position >> BLOCK_BITS; block <= (position + size - 1) >> BLOCK_BITS; block++) {
        uint64_t key = (uint64_t)status.st_ino << 32 | block;
        all &= cached[(status.st_ino + block) % BLOCKS] == key;
        if (fill)
            cached[(status.st_ino + block) % BLOCKS] = key;
    }
    return all;
}

/* Waits as a read of the range would. Returns 0 if it would have to wait and must not. */
static int before_read(int fd, off64_t position, size_t size, int may_wait)
{
    long us = delay_us(fd, READ);
    if (!us || is_cached(fd, position, size, 0))
        return 1;
    if (may_wait) {
        sleep_us(us);
        is_cached(fd, position, size, 1);
    }
    return may_wait;
}

ssize_t pread64(int fd, void *buffer, size_t size, off64_t position)
{
    REAL(ssize_t, pread64, int, void *, size_t, off64_t)
    before_read(fd, position, size, 1);
    return real(fd, buffer, size, position);
}

ssize_t preadv64v2(int fd, const struct iovec *parts, int count, off64_t position, int flags)
{
    REAL(ssize_t, preadv64v2, int, const struct iovec *, int, off64_t, int)
    size_t size = 0;
    for (int part = 0; part < count; part++)
        size += parts[part].iov_len;
    if (before_read(fd, position, size, !(flags & RWF_NOWAIT)))
        return real(fd, parts, count, position, flags);
    errno = EAGAIN;
    return -1;
}

ssize_t pwrite64(int fd, const void *buffer, size_t size, off64_t position)
{
    REAL(ssize_t, pwrite64, int, const void *, size_t, off64_t)
    sleep_us(delay_us(fd, WRITE));
    return real(fd, buffer, size, position);
}

ssize_t pwritev64v2(int fd, const struct iovec *parts, int count, off64_t position, int flags)
{
    REAL(ssize_t, pwritev64v2, int, const struct iovec *, int, off64_t, int)
    sleep_us(delay_us(fd, WRITE));
    return real(fd, parts, count, position, flags);
}
