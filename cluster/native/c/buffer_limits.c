#include "buffer_limits.h"

#include "multiplex.h"

BufferLimits buffer_limits = {
    .inflight_max = 1024,
    .backpressure_bytes = 1 << 20,
    .backlog_bytes_max = 64 << 20,
    .batch_commands_max = 64,
    .ordinary_reads_max = 4,
    .ordinary_reply_bytes_max = 1 << 20,
    .released_bytes_max = 2 << 20,
    .uncopied_reply_bytes = 1 << 20,
    .stream_window_bytes = STREAM_WINDOW_BYTES,
    .frame_payload_bytes_max = FRAME_PAYLOAD_BYTES_MAX,
    .unsent_bytes_max = 1 << 20,
    .unaccepted_bytes_max = 1 << 20,
    .repeated_bytes_max = 256 << 10,
    .gather_bytes = 32 << 10,
    .entry_bytes_max = 1000 << 10,
    .socket_bytes_max = 208 << 10, /* Linux's default */
};
