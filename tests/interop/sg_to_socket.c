/* Lets sg3_utils send SCSI commands without a kernel: preloaded, each path like /dev/sg-lun-1 is a
 * SCSI generic device. Its SG_IO requests go to the Unix socket in $SG_SOCKET, which answers them
 * (sg_devices.py). All numbers are in native byte order. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <scsi/sg.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/sysmacros.h>
#include <sys/un.h>
#include <unistd.h>

#define PREFIX "/dev/sg-lun-"
#define SG_MAJOR 21
#define SG_VERSION 30536
#define FILES 1024

struct request { int lun, cdb_bytes, out_bytes, in_bytes; unsigned char cdb[32]; };
struct answer { int status, sense_bytes, in_bytes; unsigned char sense[252]; };

static int lun_of[FILES]; /* the LUN of a descriptor, plus 1 */

static int is_device(const char *path) { return path && !strncmp(path, PREFIX, strlen(PREFIX)); }

static int transfer(int fd, void *data, int bytes, int sends) {
    for (char *at = data; bytes > 0;) {
        ssize_t done = sends ? write(fd, at, bytes) : read(fd, at, bytes);
        if (done <= 0) { errno = EIO; return -1; }
        at += done, bytes -= done;
    }
    return 0;
}

static int open_device(const char *path) {
    struct sockaddr_un to = { .sun_family = AF_UNIX };
    int fd = socket(AF_UNIX, SOCK_STREAM, 0);
    strncpy(to.sun_path, getenv("SG_SOCKET"), sizeof to.sun_path - 1);
    if (fd < 0 || fd >= FILES || connect(fd, (struct sockaddr *)&to, sizeof to)) return -1;
    lun_of[fd] = atoi(path + strlen(PREFIX)) + 1;
    return fd;
}

static int execute(int fd, sg_io_hdr_t *io) {
    int sends = io->dxfer_direction == SG_DXFER_TO_DEV, gets = io->dxfer_direction == SG_DXFER_FROM_DEV;
    struct request ask = { lun_of[fd] - 1, io->cmd_len, sends ? io->dxfer_len : 0, gets ? io->dxfer_len : 0 };
    struct answer got;
    memcpy(ask.cdb, io->cmdp, io->cmd_len);
    if (transfer(fd, &ask, sizeof ask, 1) || transfer(fd, io->dxferp, ask.out_bytes, 1)
        || transfer(fd, &got, sizeof got, 0) || transfer(fd, io->dxferp, got.in_bytes, 0)) return -1;
    io->status = got.status, io->masked_status = got.status >> 1;
    io->sb_len_wr = got.sense_bytes < io->mx_sb_len ? got.sense_bytes : io->mx_sb_len;
    if (io->sb_len_wr) memcpy(io->sbp, got.sense, io->sb_len_wr);
    io->resid = ask.in_bytes - got.in_bytes, io->info = got.status != 0;
    io->host_status = io->duration = 0, io->driver_status = io->sb_len_wr ? 8 : 0; /* sense data */
    return 0;
}

int ioctl(int fd, unsigned long request, ...) {
    va_list rest;
    va_start(rest, request);
    void *argument = va_arg(rest, void *);
    va_end(rest);
    if (fd < 0 || fd >= FILES || !lun_of[fd]) {
        int (*next)(int, unsigned long, ...) = dlsym(RTLD_NEXT, "ioctl");
        return next(fd, request, argument);
    }
    if (request == SG_IO) return execute(fd, argument);
    if (request == SG_GET_VERSION_NUM) *(int *)argument = SG_VERSION;
    return 0;
}

#define OPEN(name) \
    int name(const char *path, int flags, ...) { \
        va_list rest; \
        va_start(rest, flags); \
        int mode = va_arg(rest, int); \
        va_end(rest); \
        int (*next)(const char *, int, ...) = dlsym(RTLD_NEXT, #name); \
        return is_device(path) ? open_device(path) : next(path, flags, mode); \
    }
OPEN(open) OPEN(open64)
int __open_2(const char *path, int flags) { return open(path, flags, 0); }
int __open64_2(const char *path, int flags) { return open(path, flags, 0); }

#define STAT(name, type) \
    int name(const char *path, struct type *found) { \
        int (*next)(const char *, struct type *) = dlsym(RTLD_NEXT, #name); \
        if (!is_device(path)) return next(path, found); \
        memset(found, 0, sizeof *found); \
        found->st_mode = S_IFCHR | 0600; \
        found->st_rdev = makedev(SG_MAJOR, atoi(path + strlen(PREFIX))); \
        return 0; \
    }
STAT(stat, stat) STAT(stat64, stat64) STAT(lstat, stat) STAT(lstat64, stat64)
