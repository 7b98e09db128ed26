#define _GNU_SOURCE
#include "system.h"

#include <fcntl.h>
#include <sys/uio.h>

Faults faults;

static int64_t faulty_ns(int64_t real_ns) {
    static _Thread_local int64_t last_ns; /* keeps the clock monotonic when a change is seen late */
    int64_t count = __atomic_load_n(faults.clock_changes_count, __ATOMIC_ACQUIRE);
    const ClockChange *change = &faults.clock_changes[count % CLOCK_CHANGES_KEPT];
    int64_t seen_ns = real_ns + change->ahead_ns + (real_ns - change->at_ns) / 1000 * change->faster_ppm / 1000;
    last_ns = seen_ns > last_ns ? seen_ns : last_ns;
    return last_ns;
}

int64_t now_us(void) {
    struct timespec now;
    clock_gettime(CLOCK_BOOTTIME, &now);
    int64_t real_ns = (int64_t)now.tv_sec * 1000000000 + now.tv_nsec;
    return (faults.clock_changes == NULL ? real_ns : faulty_ns(real_ns)) / 1000;
}

/* Return whether `error` is the refusal of a call or flag, like _UNSUPPORTED in runtime/system/directory.py. */
static inline bool is_unsupported(int error) {
    return error == EOPNOTSUPP || error == ENOTSUP || error == ENOSYS || error == EINVAL || error == EPERM;
}

static int sync_file(int file) {
#ifdef F_FULLFSYNC /* macOS: fsync alone does not flush the drive's cache */
    int result = fcntl(file, F_FULLFSYNC);
    return result == -1 && is_unsupported(errno) ? fsync(file) : result;
#else
    return fdatasync(file);
#endif
}

ssize_t write_at(int file, const char *data, size_t size, uint64_t position, bool syncs) {
    if (faults.write_at != NULL)
        return faults.write_at(file, data, size, position, syncs);
#ifdef RWF_DSYNC
    static _Thread_local bool lacks_dsync; /* gVisor and qemu-user refuse the flag */
    if (syncs && !lacks_dsync) {
        ssize_t written = pwritev2(file, &(struct iovec){(void *)data, size}, 1, (off_t)position, RWF_DSYNC);
        if (written >= 0 || !is_unsupported(errno))
            return written;
        lacks_dsync = true;
    }
#endif
    ssize_t written = pwrite(file, data, size, (off_t)position);
#ifdef SYNC_FILE_RANGE_WRITE
    if (written > 0 && !syncs) /* start writeback now, so that the next sync is shorter */
        sync_file_range(file, (off_t)position, written, SYNC_FILE_RANGE_WRITE);
#endif
    return written > 0 && syncs && sync_file(file) == -1 ? -1 : written;
}

void signal_event(int descriptor) {
    uint64_t one = 1;
    ssize_t written = write(descriptor, &one, sizeof one);
    (void)written; /* fails only if the counter is full, so already signalled */
}
