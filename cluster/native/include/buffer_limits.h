/* The limits of buffers and batches that change how work is divided, and never its result. They are variables
   so that the simulator can lower them for a run (cluster/sim/limits.py). Nothing else changes them. */

#pragma once

#include <stddef.h>

typedef struct {
    size_t inflight_max;       /* commands per client; a transaction counts as one */
    size_t backpressure_bytes; /* of a client's unsent replies; then no more commands are accepted */
    size_t backlog_bytes_max;  /* of all unsent commands or parked replies; then commands go to Python */
    size_t batch_commands_max; /* on a lane, between two ROLE commands */
    size_t ordinary_reads_max; /* of a client's round on a shared lane other than the bulk lane */
    size_t ordinary_reply_bytes_max; /* after a larger reply, the client's next read uses the bulk lane */
    size_t released_bytes_max;       /* of a lane's replies in one turn of the data thread */
    size_t uncopied_reply_bytes;     /* a reply of this size is passed on without copying */
    /* See multiplex.h. Both ends of a connection must have the same window. */
    size_t stream_window_bytes;
    size_t frame_payload_bytes_max; /* of the frames that this side sends */
    size_t unsent_bytes_max;        /* of frames; beyond it, commands wait, and replies add little */
    size_t unaccepted_bytes_max;    /* of new streams and their data */
    size_t repeated_bytes_max;      /* that REPEAT frames add before the memory budget is checked again */
    /* See log.h. */
    size_t gather_bytes;    /* of effects, which then become an entry even while others are in flight */
    size_t entry_bytes_max; /* so that a message fits into one HTTP/2 frame */
    /* See memory_system.h. */
    size_t socket_bytes_max; /* of output that the owner has not taken */
} BufferLimits;

extern BufferLimits buffer_limits;
