// Workloads of scripts/bench-failover.sh. ROOT is a mount point; ROOT/old holds FILES files of 4 KiB.
//
//   failover populate ROOT FILES   Create the files that are missing or incomplete.
//   failover probe ROOT FILES      Run until SIGTERM, then print "OPERATION LONGEST_SECONDS COUNT" for each operation.
//   failover hold ROOT FILES       Keep caches, open files and locks until killed.
//
// probe and hold work in ROOT/run, and print "ready" once they have started. Any error or wrong byte ends the program with 1.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

enum {
  FILE_BYTES = 4096,
  FILES_PER_DIR = 1000,
  POPULATE_THREADS = 32,
  THREADS_PER_OPERATION = 2,
  PROBE_PAUSE_US = 5000,
  SYNCED_FILE_BLOCKS = 256,
  HELD_READERS = 200,
  HELD_WRITERS = 10,
  HOLD_PAUSE_US = 100000,
};

static long files;
static atomic_long next_dir;
static atomic_bool stopping;

static void check(int ok, const char *operation, const char *path) {
  if (ok) return;
  fprintf(stderr, "failover: %s %s: %s\n", operation, path, errno ? strerror(errno) : "unexpected length or contents");
  _exit(1);
}

static double now(void) {
  struct timespec time;
  clock_gettime(CLOCK_MONOTONIC, &time);
  return time.tv_sec + time.tv_nsec / 1e9;
}

static void fill(long *block, long number) {
  for (size_t i = 0; i < FILE_BYTES / sizeof(long); i++) block[i] = number * 1000003 + i;
}

static void old_path(char *path, long number) { sprintf(path, "old/%ld/%ld", number / FILES_PER_DIR, number); }

static void write_file(const char *path, long number, int flags) {
  long block[FILE_BYTES / sizeof(long)];
  fill(block, number);
  errno = 0;
  int fd = open(path, O_CREAT | O_WRONLY | flags, 0644);
  check(fd >= 0, "create", path);
  check(write(fd, block, FILE_BYTES) == FILE_BYTES, "write", path);
  check(close(fd) == 0, "close", path);
}

// Opens an old file, verifies it and returns its descriptor.
static int open_old(long number) {
  char path[PATH_MAX];
  long expected[FILE_BYTES / sizeof(long)], found[FILE_BYTES / sizeof(long)];
  old_path(path, number);
  fill(expected, number);
  errno = 0;
  int fd = open(path, O_RDONLY);
  check(fd >= 0, "open", path);
  check(read(fd, found, FILE_BYTES) == FILE_BYTES && !memcmp(found, expected, FILE_BYTES), "read", path);
  return fd;
}

static void *populate_dirs(void *unused) {
  char path[PATH_MAX];
  for (long dir; (dir = next_dir++) * FILES_PER_DIR < files;) {
    sprintf(path, "old/%ld", dir);
    int is_new = mkdir(path, 0755) == 0;
    check(is_new || errno == EEXIST, "mkdir", path);
    for (long number = dir * FILES_PER_DIR; number < files && number < (dir + 1) * FILES_PER_DIR; number++) {
      struct stat attributes;
      old_path(path, number);
      if (is_new || stat(path, &attributes) || attributes.st_size != FILE_BYTES) write_file(path, number, 0);
    }
    if ((dir + 1) % 100 == 0) fprintf(stderr, "about %ld files\n", (dir + 1) * FILES_PER_DIR);
  }
  return unused;
}

static void populate(void) {
  pthread_t threads[POPULATE_THREADS];
  check(mkdir("old", 0755) == 0 || errno == EEXIST, "mkdir", "old");
  for (int i = 0; i < POPULATE_THREADS; i++) check(!(errno = pthread_create(&threads[i], NULL, populate_dirs, NULL)), "start", "thread");
  for (int i = 0; i < POPULATE_THREADS; i++) pthread_join(threads[i], NULL);
}

struct probe {
  pthread_t thread;
  void (*operation)(struct probe *);
  int id, fd;
  unsigned seed;
  long count;
  double longest;
};

static void create_new(struct probe *probe) {
  char path[PATH_MAX];
  sprintf(path, "run/new-%d-%ld", probe->id, probe->count);
  write_file(path, probe->count, O_EXCL);
}

static void read_old(struct probe *probe) {
  int fd = open_old(rand_r(&probe->seed) % files);
  // The next read of this file must not come from the page cache.
  posix_fadvise(fd, 0, 0, POSIX_FADV_DONTNEED);
  check(close(fd) == 0, "close", "an old file");
}

static void write_and_sync(struct probe *probe) {
  char path[PATH_MAX];
  long block[FILE_BYTES / sizeof(long)];
  sprintf(path, "run/synced-%d", probe->id);
  fill(block, probe->count);
  errno = 0;
  if (probe->count == 0) check((probe->fd = open(path, O_CREAT | O_EXCL | O_WRONLY, 0644)) >= 0, "create", path);
  check(pwrite(probe->fd, block, FILE_BYTES, probe->count % SYNCED_FILE_BLOCKS * FILE_BYTES) == FILE_BYTES, "write", path);
  check(fsync(probe->fd) == 0, "fsync", path);
}

static void *repeat(void *argument) {
  struct probe *probe = argument;
  while (!stopping) {
    double began = now();
    probe->operation(probe);
    double took = now() - began;
    if (took > probe->longest) probe->longest = took;
    probe->count++;
    usleep(PROBE_PAUSE_US);
  }
  return NULL;
}

static void ready(void) {
  puts("ready");
  fflush(stdout);
}

static void probe(void) {
  static const struct {
    const char *name;
    void (*run)(struct probe *);
  } operations[] = {{"create", create_new}, {"read", read_old}, {"fsync", write_and_sync}};
  enum { THREADS = sizeof operations / sizeof *operations * THREADS_PER_OPERATION };
  struct probe probes[THREADS];
  // The threads inherit the mask, so the signal interrupts none of their calls.
  sigset_t term;
  sigemptyset(&term);
  sigaddset(&term, SIGTERM);
  pthread_sigmask(SIG_BLOCK, &term, NULL);
  for (int i = 0; i < THREADS; i++) {
    probes[i] = (struct probe){.operation = operations[i / THREADS_PER_OPERATION].run, .id = i, .seed = getpid() * THREADS + i};
    check(!(errno = pthread_create(&probes[i].thread, NULL, repeat, &probes[i])), "start", "thread");
  }
  ready();
  int signal;
  sigwait(&term, &signal);
  stopping = 1;
  for (int first = 0; first < THREADS; first += THREADS_PER_OPERATION) {
    double longest = 0;
    long count = 0;
    for (int i = first; i < first + THREADS_PER_OPERATION; i++) {
      pthread_join(probes[i].thread, NULL);
      if (probes[i].longest > longest) longest = probes[i].longest;
      count += probes[i].count;
    }
    printf("%s %.3f %ld\n", operations[first / THREADS_PER_OPERATION].name, longest, count);
  }
}

static void hold(void) {
  char path[PATH_MAX];
  int writers[HELD_WRITERS];
  struct stat attributes;
  for (long i = 0; i < HELD_READERS; i++) open_old(i * files / HELD_READERS);
  for (int i = 0; i < HELD_WRITERS; i++) {
    sprintf(path, "run/held-%d", i);
    writers[i] = open(path, O_CREAT | O_EXCL | O_WRONLY, 0644);
    check(writers[i] >= 0 && flock(writers[i], LOCK_EX) == 0, "create and lock", path);
  }
  ready();
  // Metadata leases expire unless they are used.
  for (long round = 0;; round++) {
    check(stat("run", &attributes) == 0, "stat", "run");
    old_path(path, round % HELD_READERS * files / HELD_READERS);
    check(stat(path, &attributes) == 0, "stat", path);
    check(write(writers[round % HELD_WRITERS], &round, sizeof round) == sizeof round, "write", "a held file");
    usleep(HOLD_PAUSE_US);
  }
}

int main(int argc, char **argv) {
  const char *name = argc == 4 ? argv[1] : "";
  void (*mode)(void) = !strcmp(name, "populate") ? populate : !strcmp(name, "probe") ? probe : !strcmp(name, "hold") ? hold : NULL;
  if (!mode || (files = atol(argv[3])) < 1) {
    fputs("usage: failover populate|probe|hold ROOT FILES\n", stderr);
    return 2;
  }
  check(chdir(argv[2]) == 0, "enter", argv[2]);
  mode();
  return 0;
}
