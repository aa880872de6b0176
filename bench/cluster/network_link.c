/* An emulated Ethernet link with a rate and a delay, which needs no netem in the kernel.
 *
 *   cc -O2 -o network_link network_link.c
 *   network_link MBIT_S ROUND_TRIP_MS
 *
 * It creates the tun device "near" in its network namespace, and "far" in a new one, into which it moves. Then it prints "ready",
 * and forwards packets until it is killed or its parent ends.
 *
 * The rate includes Ethernet's framing. As with a real adapter, TCP hands over up to 64 KiB at once, which takes as long as its
 * packets would. The link loses nothing, unless its queue is full.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <linux/if.h>
#include <linux/if_tun.h>
#include <linux/virtio_net.h>
#include <poll.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

enum { FRAMING = 38, TCP_IP = 52, PREFIX = sizeof(struct virtio_net_hdr), BATCH = 64 };
static const double QUEUE_S = 0.1;

struct packet { struct packet *next; double due; int length; char bytes[]; };
struct direction { int from, to; struct packet *first, *last; double free_at; };

static double bits_per_s, delay_s;

static void die(const char *what) { perror(what); exit(1); }
static double later(double a, double b) { return a > b ? a : b; }
static double now(void) { struct timespec t; clock_gettime(CLOCK_MONOTONIC, &t); return t.tv_sec + t.tv_nsec / 1e9; }

static int open_tun(const char *name) {
    struct ifreq request = {.ifr_flags = IFF_TUN | IFF_NO_PI | IFF_VNET_HDR};
    int fd = open("/dev/net/tun", O_RDWR | O_NONBLOCK);
    strcpy(request.ifr_name, name);
    if (fd < 0 || ioctl(fd, TUNSETIFF, &request) || ioctl(fd, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4)) die("tun");
    return fd;
}

/* Queues the packets that have been sent, each with the time at which its last bit arrives. */
static void take(struct direction *d) {
    static union { struct virtio_net_hdr header; char bytes[PREFIX + 65536]; } in;
    for (int n = 0, length; n < BATCH && (length = read(d->from, &in, sizeof in)) > 0; n++) {
        int size = length - PREFIX, segment = in.header.gso_type ? in.header.gso_size : 0;
        int count = segment ? (size - TCP_IP + segment - 1) / segment : 1;
        double t = now();
        if (d->free_at - t > QUEUE_S) continue;
        struct packet *p = malloc(sizeof *p + length);
        if (!p) die("malloc");
        d->free_at = later(d->free_at, t) + (size + count * FRAMING + (count - 1) * TCP_IP) * 8 / bits_per_s;
        *p = (struct packet){NULL, d->free_at + delay_s, length};
        memcpy(p->bytes, &in, length);
        *(d->first ? &d->last->next : &d->first) = p, d->last = p;
    }
}

/* Delivers the packets that are due. Returns the time of the next delivery. */
static double deliver(struct direction *d) {
    for (struct packet *p; (p = d->first); d->first = p->next, free(p)) {
        if (p->due > now()) return p->due;
        if (write(d->to, p->bytes, p->length) < 0) continue;  /* the device is not up yet */
    }
    return now() + 1;
}

int main(int argc, char **argv) {
    if (argc != 3) return fputs("usage: network_link MBIT_S ROUND_TRIP_MS\n", stderr), 2;
    bits_per_s = atof(argv[1]) * 1e6, delay_s = atof(argv[2]) / 2e3;
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    prctl(PR_SET_TIMERSLACK, 1);
    int near = open_tun("near");
    if (unshare(CLONE_NEWNET)) die("unshare");
    int far = open_tun("far");
    struct direction d[2] = {{near, far}, {far, near}};
    fputs("ready\n", stderr);
    for (;;) {
        double a = deliver(d), b = deliver(d + 1), wait = later(0, (a < b ? a : b) - now());
        struct pollfd waits[] = {{near, POLLIN}, {far, POLLIN}};
        ppoll(waits, 2, &(struct timespec){wait, (wait - (long)wait) * 1e9}, NULL);
        for (int i = 0; i < 2; i++)
            if (waits[i].revents) take(d + i);
    }
}
