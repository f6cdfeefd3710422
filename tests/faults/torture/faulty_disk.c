/* A disk that fails on demand, for one process: preloaded, it stands between the process and libc.
 *
 * The first byte of the file named by FAULTY_DISK says how it fails, from one call to the next:
 *   0  it does not
 *   1  fsync and fdatasync fail with EIO
 *   2  fsync and fdatasync do not return
 *   3  the file system reports 1 MiB free
 *   4  the same, and writes to regular files fail with ENOSPC
 *
 * A block of 512 bytes with the mark `UNREADABLE` cannot be read, until it is written over.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <sys/types.h>
#include <sys/uio.h>
#include <unistd.h>

enum { FINE, SYNC_FAILS, SYNC_HANGS, ALMOST_FULL, FULL };
static const char UNREADABLE[] = "\377NO READ";
enum { BLOCK = 512 };

static volatile unsigned char fine = FINE;
static volatile unsigned char *mode = &fine;

__attribute__((constructor)) static void begin(void)
{
    const char *path = getenv("FAULTY_DISK");
    int descriptor = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    if (descriptor < 0)
        abort(); /* a bench whose faults do not strike would prove nothing */
    void *page = mmap(NULL, 1, PROT_READ, MAP_SHARED, descriptor, 0);
    if (page == MAP_FAILED)
        abort();
    close(descriptor);
    mode = page;
}

static int is_full(int descriptor)
{
    struct stat found;
    return *mode == FULL && descriptor > STDERR_FILENO && !fstat(descriptor, &found)
        && S_ISREG(found.st_mode);
}

#define REAL(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))

#define FAILING_SYNC(name)                     \
    int name(int descriptor)                   \
    {                                          \
        while (*mode == SYNC_HANGS)            \
            usleep(10000);                     \
        if (*mode == SYNC_FAILS) {             \
            errno = EIO;                       \
            return -1;                         \
        }                                      \
        return REAL(name)(descriptor);         \
    }

FAILING_SYNC(fsync)
FAILING_SYNC(fdatasync)

/* How much of what was read at a place comes before a damaged block: none is an error. */
static ssize_t readable(const char *data, ssize_t size, off_t at)
{
    const char *mark = size > 0 ? memmem(data, size, UNREADABLE, sizeof UNREADABLE - 1) : NULL;
    off_t block = mark ? (at + (mark - data)) / BLOCK * BLOCK : 0;
    if (!mark || block > at)
        return mark ? block - at : size;
    errno = EIO;
    return -1;
}

ssize_t read(int descriptor, void *data, size_t size)
{
    ssize_t got = REAL(read)(descriptor, data, size);
    if (readable(data, got, 0) == got)
        return got;
    off_t at = lseek(descriptor, -got, SEEK_CUR);
    if (at < 0)
        return got; /* a pipe or a socket */
    ssize_t left = readable(data, got, at);
    if (left > 0)
        lseek(descriptor, left, SEEK_CUR);
    return left;
}

#define DAMAGED_READ(name, offset)                                      \
    ssize_t name(int descriptor, void *data, size_t size, offset at)    \
    {                                                                   \
        return readable(data, REAL(name)(descriptor, data, size, at), at); \
    }

DAMAGED_READ(pread, off_t)
DAMAGED_READ(pread64, off64_t)

#define FULL_DISK(type, name, parameters, arguments) \
    type name parameters                             \
    {                                                \
        if (is_full(descriptor)) {                   \
            errno = ENOSPC;                          \
            return -1;                               \
        }                                            \
        return REAL(name) arguments;                 \
    }

FULL_DISK(ssize_t, write, (int descriptor, const void *data, size_t size), (descriptor, data, size))
FULL_DISK(ssize_t, pwrite, (int descriptor, const void *data, size_t size, off_t at),
          (descriptor, data, size, at))
FULL_DISK(ssize_t, pwrite64, (int descriptor, const void *data, size_t size, off64_t at),
          (descriptor, data, size, at))
FULL_DISK(ssize_t, writev, (int descriptor, const struct iovec *parts, int count),
          (descriptor, parts, count))

/* A write that waits for the disk, if `flags` say so. */
#define SYNCED_WRITE(name, offset)                                                             \
    ssize_t name(int descriptor, const struct iovec *parts, int count, offset at, int flags)   \
    {                                                                                          \
        while (*mode == SYNC_HANGS)                                                            \
            usleep(10000);                                                                     \
        if (*mode == SYNC_FAILS || is_full(descriptor)) {                                      \
            errno = *mode == SYNC_FAILS ? EIO : ENOSPC;                                        \
            return -1;                                                                         \
        }                                                                                      \
        return REAL(name)(descriptor, parts, count, at, flags);                                \
    }

SYNCED_WRITE(pwritev2, off_t)
SYNCED_WRITE(pwritev64v2, off64_t)

int posix_fallocate64(int descriptor, off64_t at, off64_t size)
{
    return *mode >= ALMOST_FULL ? ENOSPC : REAL(posix_fallocate64)(descriptor, at, size);
}

int posix_fallocate(int descriptor, off_t at, off_t size)
{
    return *mode >= ALMOST_FULL ? ENOSPC : REAL(posix_fallocate)(descriptor, at, size);
}

#define SMALL_DISK(name, result)                          \
    int name(const char *path, struct result *found)      \
    {                                                     \
        int failed = REAL(name)(path, found);             \
        if (!failed && *mode >= ALMOST_FULL)              \
            found->f_bavail = (1 << 20) / found->f_frsize; \
        return failed;                                    \
    }

SMALL_DISK(statvfs, statvfs)
SMALL_DISK(statvfs64, statvfs64)
