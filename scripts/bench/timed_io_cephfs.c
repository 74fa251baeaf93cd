// Makes the calls of dfs-client/examples/timed_io.rs with libcephfs, and prints their seconds.
// Usage: timed_io_cephfs CEPH_CONF write|write-sync|read DIRECTORY LOCAL_FILE...
#include <cephfs/libcephfs.h>
#include <err.h>
#include <libgen.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

enum { CALL_BYTES = 1 << 20, FIRST_FILE = 4, GROUPS_MAX = 64 };
struct file { char *path, *data, *found; long length; };
static struct ceph_mount_info *cluster;

static double now(void) {
  struct timespec t;
  clock_gettime(CLOCK_MONOTONIC, &t);
  return t.tv_sec + t.tv_nsec / 1e9;
}

static int must(int result, const char *what) {
  if (result < 0) errx(1, "%s: %s", what, strerror(-result));
  return result;
}

static struct file load(char *local, const char *directory, int reads) {
  struct file file = {0};
  struct stat status;
  FILE *source = fopen(local, "r");
  if (!source || stat(local, &status) || !(file.data = malloc(file.length = status.st_size))) err(1, "%s", local);
  if (fread(file.data, 1, file.length, source) != (size_t)file.length || fclose(source)) err(1, "%s", local);
  if (reads && !(file.found = malloc(file.length))) err(1, "%s", local);
  if (reads) memset(file.found, 1, file.length);
  if (asprintf(&file.path, "%s/%s", directory, basename(local)) < 0) err(1, "%s", local);
  return file;
}

static void transfer(const struct file *file, int syncs) {
  int fd = must(ceph_open(cluster, file->path, file->found ? O_RDONLY : O_WRONLY | O_CREAT | O_EXCL, 0666), file->path);
  for (long at = 0; at < file->length; at += CALL_BYTES) {
    long length = file->length - at < CALL_BYTES ? file->length - at : CALL_BYTES;
    int done = file->found ? ceph_read(cluster, fd, file->found + at, length, at) : ceph_write(cluster, fd, file->data + at, length, at);
    if (must(done, file->path) != length) errx(1, "%s: a short transfer", file->path);
  }
  if (syncs) must(ceph_fsync(cluster, fd, 0), file->path);
  must(ceph_close(cluster, fd), file->path);
}

int main(int argc, char **argv) {
  if (argc <= FIRST_FILE) errx(2, "usage: timed_io_cephfs CEPH_CONF write|write-sync|read DIRECTORY LOCAL_FILE...");
  int count = argc - FIRST_FILE, reads = !strcmp(argv[2], "read"), syncs = !strcmp(argv[2], "write-sync");
  struct file *files = calloc(count, sizeof *files);
  for (int i = 0; i < count; i++) files[i] = load(argv[FIRST_FILE + i], argv[3], reads);
  must(ceph_create(&cluster, NULL), "create");
  must(ceph_conf_read_file(cluster, argv[1]), argv[1]);
  must(ceph_conf_set(cluster, "log_file", ""), "log_file");
  gid_t groups[GROUPS_MAX];
  must(ceph_init(cluster), "init");
  must(ceph_mount_perms_set(cluster, ceph_userperm_new(getuid(), getgid(), getgroups(GROUPS_MAX, groups), groups)), "set the user");
  must(ceph_mount(cluster, "/"), "mount");
  double began = now();
  if (!reads) must(ceph_mkdir(cluster, argv[3], 0777), argv[3]);
  for (int i = 0; i < count; i++) transfer(&files[i], syncs);
  // The library's close leaves the data in this process.
  if (!reads) must(ceph_sync_fs(cluster), "sync");
  printf("%f\n", now() - began);
  must(ceph_unmount(cluster), "unmount");
  for (int i = 0; reads && i < count; i++)
    if (memcmp(files[i].found, files[i].data, files[i].length)) errx(1, "%s differs from its source", files[i].path);
}
