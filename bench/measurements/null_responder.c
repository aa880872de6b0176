/* The upper limit for reads over TCP on this machine: a target that responds without any I/O.
 *
 *     cc -O2 -o null_responder null_responder.c && ./null_responder REAL_PORT
 *
 * Prints the port that it listens on. Until the first READ, it forwards all PDUs to the real
 * target at 127.0.0.1:REAL_PORT, so it needs no login code. From then on it responds to READs with
 * zeroes: one recv, one sendmsg, no disk. It serves one connection at a time.
 */
#include <arpa/inet.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/uio.h>
#include <unistd.h>

enum { HEADER = 48, COMMANDS = 500, WINDOW = 128 };

static uint8_t in[1 << 20], zeroes[1 << 20], headers[COMMANDS][HEADER];

static uint32_t get32(const uint8_t *at) { return (uint32_t)at[0] << 24 | at[1] << 16 | at[2] << 8 | at[3]; }
static void put32(uint8_t *at, uint32_t value) {
    for (int i = 0; i < 4; i++) at[i] = value >> (24 - 8 * i);
}

static int is_read(const uint8_t *pdu) {
    return (pdu[0] & 0x3f) == 0x01 && (pdu[32] == 0x28 || pdu[32] == 0x88 || pdu[32] == 0xa8);
}

/* Receive one PDU without digests. Returns its length, or 0 at the end of the connection. */
static size_t receive_pdu(int fd) {
    size_t have = 0, want = HEADER;
    while (have < want) {
        ssize_t got = recv(fd, in + have, want - have, 0);
        if (got <= 0) return 0;
        have += got;
        if (have == HEADER) want += in[4] * 4 + (((get32(in + 4) & 0xffffff) + 3) & ~3u);
        if (want > sizeof in) return 0;
    }
    return have;
}

static int send_all(int fd, struct iovec *parts, int count, size_t length) {
    struct msghdr message = {.msg_iov = parts, .msg_iovlen = count};
    while (length) {
        ssize_t sent = sendmsg(fd, &message, 0);
        if (sent <= 0) return 0;
        length -= sent;
        while (sent && (size_t)sent >= message.msg_iov->iov_len) {
            sent -= message.msg_iov->iov_len;
            message.msg_iov++;
            message.msg_iovlen--;
        }
        if (sent) {
            message.msg_iov->iov_base = (char *)message.msg_iov->iov_base + sent;
            message.msg_iov->iov_len -= sent;
        }
    }
    return 1;
}

/* Forward PDUs until a READ is in `in`. Returns its length, or 0 at the end. */
static size_t pass_on(int initiator, int target, uint32_t *stat_sn) {
    struct pollfd both[2] = {{initiator, POLLIN, 0}, {target, POLLIN, 0}};
    for (;;) {
        if (poll(both, 2, -1) < 0) return 0;
        for (int from = 1; from >= 0; from--) {
            if (!both[from].revents) continue;
            size_t length = receive_pdu(both[from].fd);
            if (!length || (!from && is_read(in))) return length;
            if (from) *stat_sn = get32(in + 24) + 1;
            struct iovec all = {in, length};
            if (!send_all(both[!from].fd, &all, 1, length)) return 0;
        }
    }
}

/* Respond to all complete READs in `in`. Returns how many bytes they took, or 0 for another PDU. */
static size_t answer(int fd, size_t have, uint32_t *stat_sn) {
    struct iovec parts[2 * COMMANDS];
    size_t at = 0, length = 0;
    int count = 0;
    for (; have - at >= HEADER && count < 2 * COMMANDS; at += HEADER) {
        const uint8_t *command = in + at;
        uint8_t *header = headers[count / 2];
        uint32_t wanted = get32(command + 20);
        if (!is_read(command) || wanted > sizeof zeroes) return 0;
        memset(header, 0, HEADER);
        header[0] = 0x25; /* Data-In */
        header[1] = 0x81; /* the last one, with status GOOD */
        put32(header + 4, wanted);
        memcpy(header + 16, command + 16, 4);
        memset(header + 20, 0xff, 4);
        put32(header + 24, (*stat_sn)++);
        put32(header + 28, get32(command + 24) + 1);
        put32(header + 32, get32(command + 24) + WINDOW);
        parts[count++] = (struct iovec){header, HEADER};
        parts[count++] = (struct iovec){zeroes, wanted};
        length += HEADER + wanted;
    }
    return send_all(fd, parts, count, length) ? at : 0;
}

static void serve(int initiator, int target) {
    uint32_t stat_sn = 0;
    size_t have = pass_on(initiator, target, &stat_sn);
    while (have) {
        size_t done = answer(initiator, have, &stat_sn);
        if (!done) return;
        memmove(in, in + done, have - done);
        have -= done;
        do {
            ssize_t got = recv(initiator, in + have, sizeof in - have, 0);
            if (got <= 0) return;
            have += got;
        } while (have < HEADER);
    }
}

int main(int argc, char **argv) {
    int one = 1, listener = socket(AF_INET, SOCK_STREAM, 0);
    struct sockaddr_in here = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    struct sockaddr_in real = here;
    socklen_t length = sizeof here;
    if (argc != 2) return fprintf(stderr, "usage: null_responder REAL_PORT\n"), 2;
    real.sin_port = htons(atoi(argv[1]));
    if (bind(listener, (void *)&here, sizeof here) || listen(listener, 8)) return perror("listen"), 1;
    getsockname(listener, (void *)&here, &length);
    printf("port %d\n", ntohs(here.sin_port));
    fflush(stdout);
    for (;;) {
        int initiator = accept(listener, 0, 0), target = socket(AF_INET, SOCK_STREAM, 0);
        if (connect(target, (void *)&real, sizeof real)) return perror("connect"), 1;
        setsockopt(initiator, IPPROTO_TCP, TCP_NODELAY, &one, sizeof one);
        serve(initiator, target);
        close(initiator);
        close(target);
    }
}
