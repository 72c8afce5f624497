// Creates six network namespaces with one TUN device each, and routes packets between them.
//
// Host N has the address 10.77.0.N, and its namespace is this process's descriptor 100 + N.
// Each ordered pair of hosts is a link. Packets to any other address are dropped.
// network.mjs writes these commands to standard input, and the program ends when that input closes:
//
//   set FROM TO KBIT QUEUE_MS DELAY_MS LOSS_PERCENT JITTER_MS BURST_KB   changes a link; see cells.mjs
//   get FROM TO                                                          prints its counters as JSON, and clears them
#define _GNU_SOURCE
#include <fcntl.h>
#include <net/if.h>
#include <linux/if_tun.h>
#include <math.h>
#include <poll.h>
#include <sched.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <time.h>
#include <unistd.h>

enum { HOSTS = 6, SLOTS = 2048, MTU = 1500, IPV4_HEADER = 20, BYTES_PER_KBIT = 125 };

struct packet {
  double due_ms;
  int length;
  unsigned char data[MTU];
};

struct counters {
  double offered_bytes, passed_bytes, passed_packets, queued_ms;
  // The longest time by which this process delivered a packet too late.
  double late_ms;
};

struct link {
  double kbit, queue_ms, delay_ms, loss_percent, jitter_ms, burst_kb;
  double busy_until_ms, last_due_ms;
  double token_bytes, refilled_ms;
  struct counters counters;
  // Packets in flight. A packet that finds the ring full is dropped.
  unsigned head, tail;
  struct packet ring[SLOTS];
};

static struct link links[HOSTS + 1][HOSTS + 1];
// Standard input, and then the TUN device of each host.
static struct pollfd inputs[HOSTS + 1];

static double now_ms(void) {
  struct timespec time;
  clock_gettime(CLOCK_MONOTONIC, &time);
  return time.tv_sec * 1e3 + time.tv_nsec / 1e6;
}

static bool create_host(int host) {
  struct ifreq request = {.ifr_name = "eth0", .ifr_flags = IFF_TUN | IFF_NO_PI};
  char setup[200];
  if (unshare(CLONE_NEWNET) || dup2(open("/proc/self/ns/net", O_RDONLY), 100 + host) < 0) return false;
  inputs[host] = (struct pollfd){.fd = open("/dev/net/tun", O_RDWR | O_NONBLOCK), .events = POLLIN};
  snprintf(setup, sizeof setup,
           "ip link set lo up && ip addr add 10.77.0.%d/24 dev eth0 && "
           "ip link set eth0 up && ip route add default dev eth0",
           host);
  return !ioctl(inputs[host].fd, TUNSETIFF, &request) && !system(setup);
}

static void print_counters(const struct counters *counters) {
  printf("{\"offered\":%.0f,\"passed\":%.0f,\"queue\":%.0f,\"late\":%.0f}\n",
         counters->offered_bytes / BYTES_PER_KBIT, counters->passed_bytes / BYTES_PER_KBIT,
         counters->passed_packets ? counters->queued_ms / counters->passed_packets : 0, counters->late_ms);
}

static void handle_command(void) {
  char line[200], verb[4];
  unsigned from, to;
  int parsed;
  if (!fgets(line, sizeof line, stdin)) exit(0);
  if (sscanf(line, "%3s %u %u%n", verb, &from, &to, &parsed) != 3 || from > HOSTS || to > HOSTS) exit(1);
  struct link *link = &links[from][to];
  if (!strcmp(verb, "get")) {
    print_counters(&link->counters);
    link->counters = (struct counters){0};
  } else if (sscanf(line + parsed, "%lf %lf %lf %lf %lf %lf", &link->kbit, &link->queue_ms, &link->delay_ms,
                    &link->loss_percent, &link->jitter_ms, &link->burst_kb) != 6) {
    exit(1);
  }
}

// Returns whether the token bucket admits a packet. An admitted packet leaves at once.
static bool admit_to_bucket(struct link *link, int length, double now) {
  link->token_bytes = fmin(link->burst_kb * 1000, link->token_bytes + (now - link->refilled_ms) * link->kbit / 8);
  link->refilled_ms = now;
  if (link->token_bytes < length) return false;
  link->token_bytes -= length;
  link->busy_until_ms = now;
  return true;
}

// Returns whether the drop-tail queue admits a packet. An admitted packet leaves at `busy_until_ms`.
static bool admit_to_queue(struct link *link, int length, double now) {
  if (link->busy_until_ms - now > link->queue_ms) return false;
  link->busy_until_ms = fmax(link->busy_until_ms, now) + length * 8 / link->kbit;
  return true;
}

static void enqueue(struct link *link, struct packet *packet) {
  double now = now_ms();
  double queued_ms = fmax(link->busy_until_ms - now, 0);
  link->counters.offered_bytes += packet->length;
  if (!link->kbit || link->tail - link->head == SLOTS) return;
  if (!(link->burst_kb ? admit_to_bucket : admit_to_queue)(link, packet->length, now)) return;
  if (drand48() * 100 < link->loss_percent) return;
  link->counters.passed_bytes += packet->length;
  link->counters.passed_packets++;
  link->counters.queued_ms += queued_ms;
  double delay_ms = link->delay_ms + (2 * drand48() - 1) * link->jitter_ms;
  // A packet is never due before its predecessor, so jitter does not reorder.
  packet->due_ms = link->last_due_ms = fmax(link->last_due_ms, link->busy_until_ms + delay_ms);
  link->ring[link->tail++ % SLOTS] = *packet;
}

static void receive(int from) {
  static const unsigned char subnet[] = {10, 77, 0};
  struct packet packet;
  while ((packet.length = read(inputs[from].fd, packet.data, MTU)) >= IPV4_HEADER) {
    const unsigned char *destination = packet.data + 16;
    int to = destination[3];
    bool in_subnet = packet.data[0] >> 4 == 4 && !memcmp(destination, subnet, sizeof subnet);
    if (in_subnet && to >= 1 && to <= HOSTS) enqueue(&links[from][to], &packet);
  }
}

// Writes the packets that are due to `device`. Returns the milliseconds until the link's next packet is due.
static double deliver(struct link *link, int device, double now) {
  for (; link->head != link->tail; link->head++) {
    struct packet *packet = &link->ring[link->head % SLOTS];
    if (packet->due_ms > now + 0.5) return packet->due_ms - now;
    link->counters.late_ms = fmax(link->counters.late_ms, now - packet->due_ms);
    if (write(device, packet->data, packet->length) < 0) perror("write");
  }
  return INFINITY;
}

// Returns the milliseconds until the next call is needed.
static double deliver_all(void) {
  double now = now_ms();
  double next_ms = 500;
  for (int from = 1; from <= HOSTS; from++)
    for (int to = 1; to <= HOSTS; to++) next_ms = fmin(next_ms, deliver(&links[from][to], inputs[to].fd, now));
  return next_ms;
}

int main(void) {
  setbuf(stdin, NULL);
  setbuf(stdout, NULL);
  srand48(getpid());
  inputs[0] = (struct pollfd){.fd = STDIN_FILENO, .events = POLLIN};
  for (int host = 1; host <= HOSTS; host++) {
    if (create_host(host)) continue;
    perror("namespace");
    return 1;
  }
  sched_setscheduler(0, SCHED_FIFO, &(struct sched_param){.sched_priority = 1});
  puts("ready");
  for (;;) {
    ppoll(inputs, HOSTS + 1, &(struct timespec){.tv_nsec = deliver_all() * 1e6}, NULL);
    if (inputs[0].revents) handle_command();
    for (int host = 1; host <= HOSTS; host++)
      if (inputs[host].revents) receive(host);
  }
}
