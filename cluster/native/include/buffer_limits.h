/* The limits of buffers and batches that change how work is divided, and never its result. They are variables
   only so that the simulator can lower them for a run (cluster/sim/limits.py). No node or router changes
   them.
 */

#pragma once

#include <stddef.h>

typedef struct {
    /* See multiplex.h. Both ends of a connection must have the same window. */
    size_t stream_window_bytes;
    size_t frame_payload_bytes_max; /* of the frames that this side sends */
    size_t unsent_bytes_max;        /* of frames; beyond it, commands wait, and replies add little */
    size_t unaccepted_bytes_max;    /* of new streams and their data */
    /* See log.h. */
    size_t gather_bytes;    /* of effects, which then become an entry even while others are in flight */
    size_t entry_bytes_max; /* so that a message fits into one HTTP/2 frame */
    /* See memory_system.h. */
    size_t socket_bytes_max; /* of output that the owner has not taken */
} BufferLimits;

extern BufferLimits buffer_limits;
