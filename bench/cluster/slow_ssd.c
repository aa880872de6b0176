/* An emulated SSD without power-loss protection: one FUSE file in RAM, whose flushes take time.
 *
 *   cc -O2 -o slow_ssd slow_ssd.c -lfuse3
 *   slow_ssd FILE SIZE_BYTES FLUSH_US          # mounts itself on FILE, for use by a loop device
 *
 * It serves one request at a time, as a SATA drive does during a flush. A flush with nothing to write is free.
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

enum { MB_PER_S = 500, SHORTEST_SLEEP_US = 1000 };  /* shorter sleeps are too inaccurate */

static char *data;
static size_t size_bytes, flush_us, owed_us;
static int is_dirty;

static void wait_for_transfer(size_t length) {
    owed_us += length / MB_PER_S;
    if (owed_us < SHORTEST_SLEEP_US) return;
    usleep(owed_us);
    owed_us = 0;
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
    wait_for_transfer(length);
    memcpy(buffer, data + offset, length);
    return length;
}

static int write_data(const char *path, const char *buffer, size_t length, off_t offset, struct fuse_file_info *file) {
    if (offset + length > size_bytes) return -ENOSPC;
    wait_for_transfer(length);
    memcpy(data + offset, buffer, length);
    is_dirty = 1;
    return length;
}

static int flush_cache(const char *path, int only_data, struct fuse_file_info *file) {
    if (is_dirty) usleep(flush_us);
    is_dirty = 0;
    return 0;
}

int main(int argc, char **argv) {
    if (argc != 4) return fputs("slow_ssd: see the top of slow_ssd.c\n", stderr), 2;
    size_bytes = atoll(argv[2]);
    flush_us = atoll(argv[3]);
    /* Without MAP_POPULATE, page faults would slow down whichever server writes to a block first. */
    data = mmap(NULL, size_bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_POPULATE, -1, 0);
    if (data == MAP_FAILED) return perror("slow_ssd: cannot allocate the drive"), 1;
    struct fuse_operations operations = {
        .init = start, .getattr = get_attributes, .read = read_data, .write = write_data, .fsync = flush_cache};
    char *options[] = {argv[0], "-f", "-s", argv[1]};
    return fuse_main(4, options, &operations, NULL);
}
