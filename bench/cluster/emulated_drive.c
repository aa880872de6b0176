/* An emulated SSD or hard disk: one FUSE file in RAM, whose transfers, flushes and seeks take time.
 *
 *   cc -O2 -o emulated_drive emulated_drive.c -lfuse3
 *   emulated_drive FILE SIZE_BYTES FLUSH_US SEEK_US MB_PER_S    # mounts itself on FILE, for use by a loop device
 *
 * It serves one request at a time, as a SATA drive does during a flush. A flush with nothing to write is free.
 * With SEEK_US, it has one head for reads and writes. A read far from the previous request takes SEEK_US. Such a write starts
 * a new run in the write cache, which costs half of that, because a drive sorts its cache. The next flush pays for the runs.
 * The tests' FUSE file system, which is written in Python, would take longer for a queue of writes than for their flush.
 */
#define FUSE_USE_VERSION 31
#define _FILE_OFFSET_BITS 64
#include <errno.h>
#include <fuse3/fuse.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

enum {
    SHORTEST_SLEEP_US = 1000,  /* shorter sleeps are too inaccurate */
    CACHED_RUNS = 256,         /* each further run waits until an earlier one has been written */
    NEAR_BYTES = 256 << 10,    /* the head gets this far without a seek */
};

static char *data;
static size_t size_bytes, flush_us, seek_us, mb_per_s, owed_us, dirty_runs;
static off_t head;

static void wait_for_transfer(size_t length) {
    owed_us += length / mb_per_s;
    if (owed_us < SHORTEST_SLEEP_US) return;
    usleep(owed_us);
    owed_us = 0;
}

static int needs_seek(off_t offset) {
    return seek_us && llabs(offset - head) > NEAR_BYTES;
}

static void *start(struct fuse_conn_info *connection, struct fuse_config *config) {
    config->direct_io = 1;
    fputs("ready\n", stderr);
    return NULL;
}

static int get_attributes(const char *path, struct stat *status, struct fuse_file_info *file) {
    *status = (struct stat){.st_mode = S_IFREG | 0600, .st_nlink = 1, .st_size = size_bytes};
    return 0;
}

static int read_data(const char *path, char *buffer, size_t length, off_t offset, struct fuse_file_info *file) {
    if (offset + length > size_bytes) return 0;
    if (needs_seek(offset)) usleep(seek_us);
    wait_for_transfer(length);
    head = offset + length;
    memcpy(buffer, data + offset, length);
    return length;
}

static int write_data(const char *path, const char *buffer, size_t length, off_t offset, struct fuse_file_info *file) {
    if (offset + length > size_bytes) return -ENOSPC;
    if (!dirty_runs || needs_seek(offset)) {
        if (dirty_runs < CACHED_RUNS) dirty_runs++;
        else usleep(seek_us / 2);
    } else if (seek_us && offset > head) {
        wait_for_transfer(offset - head);  /* the gap passes under the head */
    }
    wait_for_transfer(length);
    head = offset + length;
    memcpy(data + offset, buffer, length);
    return length;
}

static int flush_cache(const char *path, int only_data, struct fuse_file_info *file) {
    if (dirty_runs) usleep(flush_us + (dirty_runs - 1) * seek_us / 2);
    dirty_runs = 0;
    return 0;
}

int main(int argc, char **argv) {
    if (argc != 6) return fputs("emulated_drive: see the top of emulated_drive.c\n", stderr), 2;
    size_bytes = atoll(argv[2]);
    flush_us = atoll(argv[3]);
    seek_us = atoll(argv[4]);
    mb_per_s = atoll(argv[5]);
    /* Without MAP_POPULATE, page faults would slow down whichever server writes to a block first. */
    data = mmap(NULL, size_bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_POPULATE, -1, 0);
    if (data == MAP_FAILED) return perror("emulated_drive: cannot allocate the drive"), 1;
    struct fuse_operations operations = {
        .init = start, .getattr = get_attributes, .read = read_data, .write = write_data, .fsync = flush_cache};
    char *options[] = {argv[0], "-f", "-s", argv[1]};
    return fuse_main(4, options, &operations, NULL);
}
