// Preloaded into a process to make this machine look like another. The directory $FAKE_HOST controls it:
//
//   proc/..., sys/...   replace the files of the same name
//   NAME.test           the addresses of that host name; other names under .test do not resolve
//   dns-late            the first lookup fails
//   no-fallocate        fallocate is not supported
//   slow-fallocate      fallocate takes 300 ms
//   large-sectors       direct writes of 4 KiB are rejected
//   file-system         the magic number that fstatfs reports, in hexadecimal
//   clock               seconds to add to the time of day
//   calls               written by the shim: "created", "synced" or "nocow", and a path
#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/fs.h>
#include <netdb.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/stat.h>
#include <sys/vfs.h>
#include <time.h>
#include <unistd.h>

#define REAL(function) ((__typeof__(&function))dlsym(RTLD_NEXT, #function))

static const char *control(const char *name) {
    static __thread char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/%s", getenv("FAKE_HOST"), name);
    return path;
}

static int is_set(const char *name) { return access(control(name), F_OK) == 0; }

static int fail(int error) {
    errno = error;
    return -1;
}

static int record(const char *call, const char *path) {
    FILE *calls = fopen(control("calls"), "a");
    fprintf(calls, "%s %s\n", call, path);
    return fclose(calls);
}

static int record_descriptor(const char *call, int fd) {
    char link[32], path[PATH_MAX] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    return readlink(link, path, sizeof path - 1) < 0 ? -1 : record(call, path);
}

int open64(const char *path, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    mode_t mode = va_arg(rest, mode_t);
    va_end(rest);
    int kernel = !strncmp(path, "/proc/", 6) || !strncmp(path, "/sys/", 5);
    return REAL(open64)(kernel && is_set(path) ? control(path) : path, flags, mode);
}

DIR *opendir(const char *path) { return REAL(opendir)(!strncmp(path, "/sys/", 5) && is_set(path) ? control(path) : path); }

int mkdir(const char *path, mode_t mode) { return REAL(mkdir)(path, mode) ? -1 : record("created", path); }

int rename(const char *from, const char *to) { return REAL(rename)(from, to) ? -1 : record("created", to); }

int fsync(int fd) { return REAL(fsync)(fd) ? -1 : record_descriptor("synced", fd); }

int fallocate(int fd, int mode, off_t at, off_t length) {
    if (is_set("slow-fallocate")) usleep(300000);
    return is_set("no-fallocate") ? fail(EOPNOTSUPP) : REAL(fallocate)(fd, mode, at, length);
}

ssize_t pwrite64(int fd, const void *bytes, size_t length, off64_t at) {
    int misaligned = is_set("large-sectors") && fcntl(fd, F_GETFL) & O_DIRECT && length % 16384;
    return misaligned ? fail(EINVAL) : REAL(pwrite64)(fd, bytes, length, at);
}

int fstatfs(int fd, struct statfs *stat) {
    FILE *magic = fopen(control("file-system"), "r");
    int result = REAL(fstatfs)(fd, stat);
    if (magic) {
        fscanf(magic, "%lx", (unsigned long *)&stat->f_type);
        fclose(magic);
    }
    return result;
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = REAL(clock_gettime)(clock, time);
    FILE *shift = clock == CLOCK_REALTIME && is_set("clock") ? fopen(control("clock"), "r") : NULL;
    long seconds = 0;
    if (shift) {
        fscanf(shift, "%ld", &seconds);
        fclose(shift);
    }
    time->tv_sec += seconds;
    return result;
}

int ioctl(int fd, unsigned long request, ...) {
    va_list rest;
    va_start(rest, request);
    int *argument = va_arg(rest, int *);
    va_end(rest);
    if (request == FS_IOC_SETFLAGS && *argument & FS_NOCOW_FL) {
        // btrfs ignores the flag on a file that has data.
        return lseek(fd, 0, SEEK_END) == 0 ? record_descriptor("nocow", fd) : 0;
    }
    return REAL(ioctl)(fd, request, argument);
}

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **found) {
    if (!name || !strstr(name, ".test")) return REAL(getaddrinfo)(name, service, hints, found);
    if (unlink(control("dns-late")) == 0) return EAI_AGAIN;
    FILE *addresses = fopen(control(name), "r");
    if (!addresses) return EAI_NONAME;
    char address[64];
    while (fscanf(addresses, "%63s", address) == 1 && !REAL(getaddrinfo)(address, service, hints, found)) {
        while (*found) found = &(*found)->ai_next;
    }
    return fclose(addresses);
}
