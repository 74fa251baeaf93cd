// delay DEVICE MICROSECONDS: returns each packet that is sent to an existing TUN device, in order, after the given time.
// It replaces netem, which some kernels lack. Packets keep their segmentation offload, so one read carries up to 64 KiB.
#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/if.h>
#include <linux/if_tun.h>
#include <poll.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

// While all slots are taken, further packets wait in the device's queue.
enum { SLOTS = 1024, PACKET_MAX = 65536 + 64 };

struct packet {
  int64_t due_ns;
  ssize_t len;
  char bytes[PACKET_MAX];
};

// The ring holds indexes into `packets`. Free ones are reused newest first, because those are still in the processor's cache.
static struct packet packets[SLOTS];
static unsigned ring[SLOTS], first, queued, unused[SLOTS];

static int64_t now_ns(void) {
  struct timespec now;
  clock_gettime(CLOCK_MONOTONIC, &now);
  return now.tv_sec * 1000000000LL + now.tv_nsec;
}

static int attach(const char *name) {
  struct ifreq request = {.ifr_flags = IFF_TUN | IFF_NO_PI | IFF_VNET_HDR};
  snprintf(request.ifr_name, sizeof request.ifr_name, "%s", name);
  int device = open("/dev/net/tun", O_RDWR | O_NONBLOCK);
  if (device < 0 || ioctl(device, TUNSETIFF, &request) || ioctl(device, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4))
    err(1, "cannot attach to the TUN device %s", name);
  return device;
}

// Queues one packet. Returns whether there was one, and a slot for it.
static int receive(int device, int64_t delay_ns) {
  if (queued == SLOTS) return 0;
  unsigned slot = unused[SLOTS - queued - 1];
  packets[slot].len = read(device, packets[slot].bytes, PACKET_MAX);
  if (packets[slot].len < 0) {
    if (errno != EAGAIN) err(1, "cannot read a packet");
    return 0;
  }
  packets[slot].due_ns = now_ns() + delay_ns;
  ring[(first + queued++) % SLOTS] = slot;
  return 1;
}

// Returns the oldest packet to the kernel, if it is due. Returns whether it was.
static int deliver(int device) {
  struct packet *oldest = &packets[ring[first]];
  if (!queued || oldest->due_ns > now_ns()) return 0;
  if (write(device, oldest->bytes, oldest->len) < 0) err(1, "cannot deliver a packet");
  unused[SLOTS - queued--] = ring[first];
  first = (first + 1) % SLOTS;
  return 1;
}

static void wait_for_work(int device) {
  struct pollfd readable = {.fd = device, .events = queued < SLOTS ? POLLIN : 0};
  int64_t left_ns = packets[ring[first]].due_ns - now_ns();
  if (queued && left_ns <= 0) return;
  struct timespec timeout = {left_ns / 1000000000, left_ns % 1000000000};
  if (ppoll(&readable, 1, queued ? &timeout : NULL, NULL) < 0 && errno != EINTR) err(1, "cannot wait for packets");
}

int main(int count, char **arguments) {
  if (count != 3 || atoll(arguments[2]) <= 0) errx(2, "usage: delay DEVICE MICROSECONDS");
  int64_t delay_ns = atoll(arguments[2]) * 1000;
  int device = attach(arguments[1]);
  // The default slack would add 50 microseconds to each packet.
  prctl(PR_SET_TIMERSLACK, 1);
  for (unsigned slot = 0; slot < SLOTS; slot++) unused[slot] = slot;
  puts("ready");
  fflush(stdout);
  for (;;)
    if (!(receive(device, delay_ns) | deliver(device))) wait_for_work(device);
}
