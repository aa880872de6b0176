/* Makes system calls fail below Wine, when it is loaded with LD_PRELOAD.
 *
 * The file that FAILING_DRIVE names holds a rule while there is one: "CALL ERRNO OFFSET NAME".
 * CALL is read, write or sync, and fails for each file whose path ends with NAME. A read or a write
 * fails only if it includes the byte at OFFSET.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

static int fails(const char *call, int fd, off_t start, size_t length)
{
    char failing_call[16], name[256], link[64], path[4096];
    int number;
    long offset;
    FILE *rule = start < 0 ? NULL : fopen(getenv("FAILING_DRIVE"), "r");
    if (!rule) return 0;
    int fields = fscanf(rule, "%15s %d %ld %255s", failing_call, &number, &offset, name);
    fclose(rule);
    if (fields != 4 || strcmp(call, failing_call)) return 0;
    if (length && (offset < start || offset >= start + (off_t)length)) return 0;
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t suffix = readlink(link, path, sizeof path) - (ssize_t)strlen(name);
    if (suffix < 0 || memcmp(path + suffix, name, strlen(name))) return 0;
    errno = number;
    return 1;
}

ssize_t read(int fd, void *data, size_t length)
{
    if (fails("read", fd, lseek(fd, 0, SEEK_CUR), length)) return -1;
    return syscall(SYS_read, fd, data, length);
}

ssize_t pread(int fd, void *data, size_t length, off_t start)
{
    return fails("read", fd, start, length) ? -1 : syscall(SYS_pread64, fd, data, length, start);
}

ssize_t pwrite(int fd, const void *data, size_t length, off_t start)
{
    return fails("write", fd, start, length) ? -1 : syscall(SYS_pwrite64, fd, data, length, start);
}

int fsync(int fd)
{
    return fails("sync", fd, 0, 0) ? -1 : syscall(SYS_fsync, fd);
}

ssize_t pread64(int, void *, size_t, off_t) __attribute__((alias("pread")));
ssize_t pwrite64(int, const void *, size_t, off_t) __attribute__((alias("pwrite")));
