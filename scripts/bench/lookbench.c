// lookbench fill DIR N: makes N empty files, named by their numbers.
// lookbench list DIR N: lists them with attributes; fails unless each is there once. Other names are passed over.
//   Its limit is the rate at which the kernel alone could do that, by this program's own processor time.
// Prints "workload value unit" lines.
#define _GNU_SOURCE
#include <ctype.h>
#include <dirent.h>
#include <err.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

static double now(void) {
  struct timespec t;
  clock_gettime(CLOCK_MONOTONIC, &t);
  return t.tv_sec + t.tv_nsec / 1e9;
}

static const char *name(long number) {
  static char text[24];
  snprintf(text, sizeof text, "%012ld", number);
  return text;
}

static void stat_one(const char *path) {
  struct stat st;
  if (lstat(path, &st)) err(1, "stat %s", path);
}

static void fill(long count) {
  for (long i = 0; i < count; i++)
    if (mknod(name(i), S_IFREG | 0644, 0)) err(1, "make %s", name(i));
}

static void list(long count) {
  char *seen = calloc(count, 1);
  double began = now();
  DIR *dir = opendir(".");
  if (!seen || !dir) err(1, "opendir");
  long found = 0;
  for (struct dirent *entry; (entry = readdir(dir));) {
    if (!isdigit((unsigned char)entry->d_name[0])) continue;
    long number = atol(entry->d_name);
    if (number >= count || seen[number]++) errx(1, "%s is one too many", entry->d_name);
    stat_one(entry->d_name);
    if (!found++) printf("first %.0f ms\n", (now() - began) * 1e3);
  }
  if (found != count) errx(1, "%ld of %ld entries", found, count);
  printf("list %.0f entries/s\n", count / (now() - began));
  printf("limit %.0f entries/s\n", count / ((double)clock() / CLOCKS_PER_SEC));
}

int main(int argc, char **argv) {
  if (argc > 2 && chdir(argv[2])) err(1, "%s", argv[2]);
  if (argc == 4 && !strcmp(argv[1], "fill")) fill(atol(argv[3]));
  else if (argc == 4 && !strcmp(argv[1], "list")) list(atol(argv[3]));
  else errx(2, "usage: lookbench fill DIR N | list DIR N");
}
