// A program that preloads this library sees 32 cores.
#define _GNU_SOURCE
#include <sched.h>
#include <string.h>

int sched_getaffinity(pid_t pid, size_t size, cpu_set_t *set) {
  memset(set, 0, size);
  memset(set, 0xff, 32 / 8);
  return 0;
}
