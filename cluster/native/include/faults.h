/* Where cluster/live/faults/shim.py puts its faults between the core and the system. All NULL in any other node. */

#pragma once

#include <sys/types.h>

#include "bytes.h"

/* As in the control file of cluster/live/faults/shim_control.py. */
enum { CLOCK_CHANGES_KEPT = 32 };
typedef struct {
    int64_t at_ns, ahead_ns, faster_ppm, unused;
} ClockChange;

typedef struct {
    ssize_t (*write_at)(int file, const char *data, size_t size, uint64_t position, bool syncs);
    /* The clock cannot be a function of Python's: it is read under a lock that the interpreter may wait for. */
    const int64_t *clock_changes_count;
    const ClockChange *clock_changes;
} Faults;

extern Faults faults;
