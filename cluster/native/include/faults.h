/* The clock faults of cluster/live/faults/shim.py. All pointers are NULL in a normal node. */

#pragma once

#include <sys/types.h>

#include "bytes.h"

/* Must match the control file of cluster/live/faults/shim_control.py. */
enum { CLOCK_CHANGES_KEPT = 32 };
typedef struct {
    int64_t at_ns, ahead_ns, faster_ppm, unused;
} ClockChange;

typedef struct {
    /* The clock cannot be a Python callback, because it is read under a lock that the interpreter may be waiting
       for. */
    const int64_t *clock_changes_count;
    const ClockChange *clock_changes;
    const int64_t *wall_back_ns;
} Faults;

extern Faults faults;
