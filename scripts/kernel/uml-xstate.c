// Preloaded into user-mode Linux 6.1, so that it runs on processors with AMX. It saves only the first 2,696 bytes of a process's
// XSAVE area, and the host refuses to restore less than the whole area. This pads it with zeros; no test program uses the rest.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <elf.h>
#include <stdarg.h>
#include <string.h>
#include <sys/ptrace.h>
#include <sys/uio.h>

static long (*real_ptrace)(enum __ptrace_request, ...);
// Only one thread of user-mode Linux traces processes.
static char area[64 << 10];
static size_t area_len;

__attribute__((constructor)) static void find_ptrace(void) { real_ptrace = dlsym(RTLD_NEXT, "ptrace"); }

static long set_xstate(pid_t pid, const struct iovec *saved) {
  struct iovec whole = {area, area_len ? area_len : sizeof area};
  if (!area_len) {
    // The host shortens the length to that of its area.
    if (real_ptrace(PTRACE_GETREGSET, pid, (long)NT_X86_XSTATE, &whole) < 0) return -1;
    area_len = whole.iov_len;
    memset(area, 0, sizeof area);
  }
  memcpy(area, saved->iov_base, saved->iov_len < area_len ? saved->iov_len : area_len);
  return real_ptrace(PTRACE_SETREGSET, pid, (long)NT_X86_XSTATE, &whole);
}

long ptrace(enum __ptrace_request request, ...) {
  va_list arguments;
  va_start(arguments, request);
  pid_t pid = va_arg(arguments, pid_t);
  void *address = va_arg(arguments, void *), *data = va_arg(arguments, void *);
  va_end(arguments);
  if (request == PTRACE_SETREGSET && (long)address == NT_X86_XSTATE) return set_xstate(pid, data);
  return real_ptrace(request, pid, address, data);
}
