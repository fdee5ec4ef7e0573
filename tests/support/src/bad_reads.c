// Loaded into a broker by service.rs: its reads of sled/db fail or wait, as files in the folder $BAD_READS say.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static bool is_tables(int file) {
    static const char end[] = "/sled/db";
    char link[64], path[PATH_MAX];
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    ssize_t start = readlink(link, path, sizeof path) - (ssize_t)strlen(end);
    return start >= 0 && memcmp(path + start, end, strlen(end)) == 0;
}

// Whether the flag is set. Then "met" is set too, for the test to see.
static bool meets(const char *flag) {
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/flag-%s", getenv("BAD_READS"), flag);
    if (access(path, F_OK) != 0) return false;
    snprintf(path, sizeof path, "%s/flag-met", getenv("BAD_READS"));
    close(open(path, O_WRONLY | O_CREAT, 0600));
    return true;
}

ssize_t pread64(int file, void *buffer, size_t length, off64_t offset) {
    static int reads;
    if (is_tables(file)) {
        char fail[32];
        snprintf(fail, sizeof fail, "fail-%d", __atomic_add_fetch(&reads, 1, __ATOMIC_SEQ_CST));
        if (meets(fail)) {
            errno = EIO;
            return -1;
        }
        if (meets("slow")) usleep(10000);
        while (meets("hang")) usleep(10000);
    }
    typeof(pread64) *next = dlsym(RTLD_NEXT, "pread64");
    return next(file, buffer, length, offset);
}
