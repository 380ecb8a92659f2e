/*
 * Run a command with a modelled network and modelled disks. model.py compiles and starts this program.
 *
 *     model ROUND_TRIP_NS SYNC_NS COMMAND...
 *
 * The command gets a network namespace in which packets to 127.0.0.1 are routed into a TUN device, and a seccomp filter
 * that suspends every fsync and fdatasync. A child process writes each packet back after half a round trip, and reports
 * each sync as successful once its time has passed. Both mechanisms are in the kernel and are inherited, so they affect
 * all descendants alike, whatever their language. Unlike netem and dm-delay, they need no optional kernel modules.
 *
 * This is written in C because it handles every packet, and must take little CPU time from the processes it delays.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <linux/filter.h>
#include <linux/if_tun.h>
#include <linux/seccomp.h>
#include <net/if.h>
#include <poll.h>
#include <sched.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define SECOND_NS 1000000000LL
#define PACKET_BYTES_MAX 9000 /* the MTU in ROUTES */
#define QUEUE_LENGTH 4096     /* while a queue is full, further packets or syncs wait in the kernel */

/* The rules come before the table of local addresses, so a packet is only delivered once it returns from the device. */
static const char ROUTES[] =
    "set -e; PATH=$PATH:/usr/sbin:/sbin\n"
    "ip link set lo up\n"
    "ip address add 127.0.0.2/32 dev lo\n"
    "ip link set wire mtu 9000 txqueuelen 4096 up\n"
    "cd /proc/sys/net/ipv4/conf\n"
    "echo 1 >wire/route_localnet; echo 1 >wire/accept_local; echo 0 >wire/rp_filter; echo 0 >all/rp_filter\n"
    "ip route add 127.0.0.1 dev wire src 127.0.0.1 table 1\n"
    "ip rule add priority 1 iif lo lookup 1\n"
    "ip rule add priority 2 lookup local\n"
    "ip rule delete priority 0\n";

/* All items in a queue have the same delay, so they become due in the order in which they arrived. */
struct queue {
    int64_t due_ns[QUEUE_LENGTH];
    unsigned first;
    unsigned length;
};

static void fail(const char *requirement) {
    fprintf(stderr, "the model needs %s (%s)\n", requirement, strerror(errno));
    exit(1);
}

static int64_t now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * SECOND_NS + now.tv_nsec;
}

/* Add an item to a queue that is not full, and return its slot. */
static unsigned push(struct queue *queue, int64_t delay_ns) {
    unsigned slot = (queue->first + queue->length) % QUEUE_LENGTH;
    queue->due_ns[slot] = now_ns() + delay_ns;
    queue->length++;
    return slot;
}

/* Remove the oldest item, and return its slot. */
static unsigned pop(struct queue *queue) {
    unsigned slot = queue->first;
    queue->length--;
    queue->first = queue->length ? (slot + 1) % QUEUE_LENGTH : 0; /* the first slots are still in the CPU's cache */
    return slot;
}

/* Return the time until the oldest item is due, or a second if the queue is empty. */
static int64_t remaining_ns(const struct queue *queue) {
    if (!queue->length)
        return SECOND_NS;
    int64_t remaining = queue->due_ns[queue->first] - now_ns();
    return remaining > 0 ? remaining : 0;
}

/* Enter a new network namespace, and return the device that receives its packets. */
static int capture_packets(void) {
    if (unshare(CLONE_NEWNET))
        fail("root, or CAP_SYS_ADMIN and CAP_NET_ADMIN, to create a network namespace");
    int wire = open("/dev/net/tun", O_RDWR | O_CLOEXEC);
    if (wire < 0)
        fail("access to /dev/net/tun");
    struct ifreq device = {.ifr_name = "wire", .ifr_flags = IFF_TUN | IFF_NO_PI};
    if (ioctl(wire, TUNSETIFF, &device))
        fail("root or CAP_NET_ADMIN to create a TUN device");
    if (system(ROUTES)) {
        fputs("the model needs the ip command of iproute2, policy routing and a writable /proc/sys\n", stderr);
        exit(1);
    }
    return wire;
}

/* Install the filter, and return the descriptor that is notified of each sync. */
static int capture_syncs(void) {
    struct sock_filter rules[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, 0), /* the number of the system call */
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fsync, 2, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fdatasync, 1, 0),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF),
    };
    struct sock_fprog filter = {sizeof rules / sizeof *rules, rules};
    unsigned flags = SECCOMP_FILTER_FLAG_NEW_LISTENER;
    flags |= SECCOMP_FILTER_FLAG_SPEC_ALLOW;         /* do not turn on mitigations that slow down all other code */
    flags |= SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV; /* as with a real disk, a signal does not restart a sync */
    int disk = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &filter);
    if (disk < 0)
        fail("seccomp with user notification, as in Linux 5.19 or later");
    return disk;
}

static void delay_forever(int wire, int64_t one_way_ns, int disk, int64_t sync_ns) {
    static struct queue packets, syncs;
    static char contents[QUEUE_LENGTH][PACKET_BYTES_MAX];
    static ssize_t sizes[QUEUE_LENGTH];
    static uint64_t ids[QUEUE_LENGTH];

    for (;;) {
        while (!remaining_ns(&packets)) {
            unsigned slot = pop(&packets);
            if (write(wire, contents[slot], sizes[slot]) < 0)
                fail("to write to its TUN device");
        }
        while (!remaining_ns(&syncs)) {
            struct seccomp_notif_resp success = {.id = ids[pop(&syncs)]};
            ioctl(disk, SECCOMP_IOCTL_NOTIF_SEND, &success); /* fails if the caller has been killed */
        }

        int64_t packet_wait_ns = remaining_ns(&packets);
        int64_t sync_wait_ns = remaining_ns(&syncs);
        int64_t wait_ns = packet_wait_ns < sync_wait_ns ? packet_wait_ns : sync_wait_ns;
        struct timespec timeout = {wait_ns / SECOND_NS, wait_ns % SECOND_NS};
        struct pollfd sources[] = {
            {.fd = packets.length < QUEUE_LENGTH ? wire : -1, .events = POLLIN},
            {.fd = syncs.length < QUEUE_LENGTH ? disk : -1, .events = POLLIN},
        };
        ppoll(sources, 2, &timeout, NULL);

        if (sources[0].revents & POLLIN) {
            unsigned slot = push(&packets, one_way_ns);
            sizes[slot] = read(wire, contents[slot], PACKET_BYTES_MAX);
        }
        struct seccomp_notif call = {0};
        if (sources[1].revents & POLLIN && !ioctl(disk, SECCOMP_IOCTL_NOTIF_RECV, &call))
            ids[push(&syncs, sync_ns)] = call.id;
    }
}

int main(int count, char **arguments) {
    if (count < 4) {
        fputs("usage: model ROUND_TRIP_NS SYNC_NS COMMAND...\n", stderr);
        return 2;
    }
    int wire = capture_packets();
    int disk = capture_syncs();
    pid_t child = fork();
    if (child < 0)
        fail("a second process");
    if (child == 0) {
        prctl(PR_SET_PDEATHSIG, SIGKILL);
        /* Real wires and disks do not wait for a processor. If this is refused, model.py still checks the delays. */
        sched_setscheduler(0, SCHED_FIFO, &(struct sched_param){.sched_priority = 1});
        delay_forever(wire, atoll(arguments[1]) / 2, disk, atoll(arguments[2]));
    }
    prctl(PR_SET_PDEATHSIG, SIGTERM);
    execvp(arguments[3], arguments + 3);
    fail(arguments[3]);
}
