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

ssize_t write_at(int file, const char *data, size_t size, uint64_t position, bool syncs) {
    if (faults.write_at != NULL)
        return faults.write_at(file, data, size, position, syncs);
#ifdef RWF_DSYNC
    ssize_t written = pwritev2(file, &(struct iovec){(void *)data, size}, 1, (off_t)position, syncs ? RWF_DSYNC : 0);
    if (written > 0 && !syncs) /* start writeback now, so that the next sync is shorter */
        sync_file_range(file, (off_t)position, written, SYNC_FILE_RANGE_WRITE);
    return written;
#else
    ssize_t written = pwrite(file, data, size, (off_t)position);
    return written > 0 && syncs && fsync(file) != 0 ? -1 : written;
#endif
}

void signal_event(int descriptor) {
    uint64_t one = 1;
    ssize_t written = write(descriptor, &one, sizeof one);
    (void)written; /* fails only if the counter is full, so already signalled */
}
