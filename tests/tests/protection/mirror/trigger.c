/* Preloaded into `dfs mirror`: stops it at an exact point, and runs a command meanwhile.
 *
 * The point is TRIGGER_SENDS sends on sockets after each log line that contains TRIGGER_STEP. bash runs TRIGGER_COMMAND. */
#define _GNU_SOURCE
#include <pthread.h>
#include <spawn.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <sys/wait.h>
#include <unistd.h>

static pthread_mutex_t turn = PTHREAD_MUTEX_INITIALIZER;
static long remaining = -1;

__attribute__((constructor)) static void start(void) { unsetenv("LD_PRELOAD"); }

/* system() would start sh, which drops bash's exported functions. */
static void run(void) {
  char *arguments[] = {"bash", "-ec", getenv("TRIGGER_COMMAND"), NULL};
  posix_spawn_file_actions_t actions;
  pid_t child;
  int status;
  posix_spawn_file_actions_init(&actions);
  posix_spawn_file_actions_adddup2(&actions, 2, 1);
  if (posix_spawnp(&child, "bash", &actions, NULL, arguments, environ) || waitpid(child, &status, 0) < 0 || status) _exit(99);
}

static void count(long reset) {
  /* A signal handler sends too. */
  static __thread volatile int is_inside;
  if (is_inside) return;
  is_inside = 1;
  pthread_mutex_lock(&turn);
  /* The previous step has ended with fewer sends. */
  if (reset >= 0 && remaining >= 0) run();
  if (reset >= 0) remaining = reset;
  if (remaining >= 0 && remaining-- == 0) run();
  pthread_mutex_unlock(&turn);
  is_inside = 0;
}

ssize_t write(int fd, const void *data, size_t size) {
  const char *step = getenv("TRIGGER_STEP");
  ssize_t written = syscall(SYS_write, fd, data, size);
  if (fd == 2 && memmem(data, size, step, strlen(step))) count(atol(getenv("TRIGGER_SENDS")));
  return written;
}

ssize_t writev(int fd, const struct iovec *parts, int number) {
  count(-1);
  return syscall(SYS_writev, fd, parts, number);
}

ssize_t send(int fd, const void *data, size_t size, int flags) {
  count(-1);
  return syscall(SYS_sendto, fd, data, size, flags, NULL, 0);
}

ssize_t sendmsg(int fd, const struct msghdr *message, int flags) {
  count(-1);
  return syscall(SYS_sendmsg, fd, message, flags);
}
