/* Many byte streams on one connection, without I/O. A follower of a plain cluster, or a router, opens one stream to a
   primary for each client. The commands of all its clients then share one system call, and so do their replies.

   A stream behaves like a TCP connection: it is ordered, has its own flow control, and either side may close it. A
   side sends at most STREAM_WINDOW_BYTES that the other side has not read yet. So the receiver can always accept what
   arrives, and a stream that nobody reads delays no other stream.

   Anybody may connect as a router, and only the streams log in. So the side that accepts streams limits all memory that
   it cannot charge to one of them. It pauses while the other side does not read, or opens streams faster than they are
   accepted. The side that opens streams always reads, so the two never wait for each other.

   A frame is a header of 12 bytes in little-endian order (stream id: 8, size: 3, kind: 1), and for DATA, KEEP,
   POSITION and LEASE the payload.

   | kind     | meaning                                                             |
   |----------|---------------------------------------------------------------------|
   | OPEN     | creates the stream. Only the side that has connected sends it       |
   | DATA     | `size` bytes of the stream follow                                   |
   | CREDIT   | the receiver has read `size` more bytes                             |
   | CLOSE    | the sender has closed the stream, and ignores further frames for it |
   | KEEP     | like DATA. The receiver also keeps the payload, until the next KEEP |
   | REPEAT   | like DATA, with the kept payload, which has `size` bytes            |
   | CONFIRM  | asks a primary for its position. The id numbers the request         |
   | POSITION | the payload is a node's position (8) and its wall clock in ms (8)   |
   | LEASE    | like POSITION, in an answer that grants a read lease                |

   KEEP and REPEAT carry published messages, which thus cross the connection once for all their subscribers. Only the
   side that accepts streams sends them. The other side begins with CREDIT for stream 0, which no stream has as its id.
   The size of that frame always has ACCEPTS_REPEAT, without which a node of 0.7.0 sends neither.

   The last three are for zone_reads.h. After ACCEPTS_POSITIONS in that same frame, POSITION with the id 0 precedes the
   first data, and all data that follow a change of the position. With another id it answers CONFIRM, and then the time
   0 is a refusal. CONFIRM is sent only to a node that has sent POSITION. Its size is 1 to ask for a read lease. */

#pragma once

#include "buffer_limits.h"
#include "bytes.h"

enum {
    FRAME_HEADER_BYTES = 12,
    FRAME_PAYLOAD_BYTES_MAX = 64 << 10,
    STREAM_WINDOW_BYTES = 512 << 10,
    STREAMS_MAX = 1 << 20, /* per connection */
    ROUTER_STREAMS_MAX = 1 << 16,
    STALLED_STREAM_BYTES = 4 << 10, /* per reply on a congested connection, so that large ones starve no others */
    NEW_STREAM_BYTES = 4 << 10,     /* how much a new stream counts toward `unaccepted_bytes_max` */
    ACCEPTS_REPEAT = 1,
    ACCEPTS_POSITIONS = 2,
    POSITION_BYTES = 16,
};

typedef enum {
    FRAME_OPEN = 1, FRAME_DATA, FRAME_CREDIT, FRAME_CLOSE, FRAME_KEEP, FRAME_REPEAT, FRAME_CONFIRM, FRAME_POSITION,
    FRAME_LEASE
} FrameKind;

/* The commit indexes that Python and a leader's log in C know. Nothing that a node sends shows a later entry. */
typedef struct {
    uint64_t in_python, in_log;
} Position;

static inline uint64_t position_index(const Position *of) { return of->in_log > of->in_python ? of->in_log : of->in_python; }

typedef struct Multiplexer Multiplexer;

typedef struct {
    Multiplexer *multiplexer; /* NULL once the other side has closed the stream, or the connection is lost */
    uint64_t id;     /* the low 32 bits index `streams`; the high bits differ each time an index is reused */
    uint64_t owner;  /* identifies the stream's user in `ready`; 0 until the stream has one */
    Buffer *ready;   /* the queue that receives `owner` when the stream has news: data, credit or its end */
    bool is_queued;  /* `owner` is in `ready`. The user clears this when it takes `owner` out */
    bool is_stalled; /* it is in the multiplexer's `stalled` */
    Buffer received; /* unread data */
    size_t credit;   /* how many more bytes this side may send */
    size_t consumed; /* bytes that were read, and not yet reported in a CREDIT frame */
} Stream;

struct Multiplexer {
    bool accepts; /* the other side opens the streams */
    bool is_routers; /* a router opens them, at indexes below ROUTER_STREAMS_MAX */
    bool broken;  /* an invalid frame: the connection must be closed */
    bool awaits_readers; /* see `multiplexer_receive_until_open` */
    Buffer input; /* starts with an incomplete frame */
    Buffer out;   /* frames to send */
    Buffer opened; /* the ids of streams that the other side has opened, until `multiplexer_accept` */
    size_t unaccepted_bytes; /* grows with these streams, until `opened` is empty */
    Buffer stalled;          /* the ids of streams that wait until `out` is small again */
    Buffer kept;             /* the payload of the last KEEP frame */
    size_t repeated_bytes;   /* copied for REPEAT frames. The user resets this while it has memory for more */
    bool has_login;          /* a client has logged in on one of the accepted streams */
    uint64_t node;           /* the number of the node to which this side has connected */
    const Position *own_position; /* NULL on the side that has connected, and at a node that reports none */
    bool sends_positions;         /* the other side has asked for them */
    bool has_position;            /* `position` was sent or received */
    uint64_t position;
    uint64_t request; /* the last CONFIRM that has arrived or was answered, until the user has handled it; or 0 */
    int64_t time_ms;  /* in that answer */
    bool is_lease;    /* that request asks for a read lease, or that answer grants one */
    Stream **streams;
    uint32_t capacity, count, next_index, generation;
};

/* Process the complete frames in `input` unless the multiplexer is paused, and let stalled streams continue. Call this
   also after `out` has shrunk or streams were accepted. */
void multiplexer_receive(Multiplexer *multiplexer);
/* Do so up to the next OPEN frame, and return its stream, or NULL if there is none. The caller must give that stream an
   owner, or pass it to `multiplexer_postpone`, which keeps it for `multiplexer_accept`. With `keeps_order`, this also
   stops, and sets `awaits_readers`, at data that must wait until the streams in the queue `ready` have been read. */
Stream *multiplexer_receive_until_open(Multiplexer *multiplexer, bool keeps_order);
void multiplexer_postpone(Stream *stream);
/* Send ACCEPTS_REPEAT, and perhaps ACCEPTS_POSITIONS, on a connection that this side has opened. */
void multiplexer_announce(Multiplexer *multiplexer, bool accepts_positions);
void multiplexer_request_confirmation(Multiplexer *multiplexer, uint64_t request, bool wants_lease);
void multiplexer_confirm(Multiplexer *multiplexer, int64_t time_ms, bool is_lease); /* answers `request` */
bool multiplexer_is_paused(const Multiplexer *multiplexer); /* whether the connection must not be read now */
Stream *multiplexer_open(Multiplexer *multiplexer);   /* returns NULL if it is broken or full */
Stream *multiplexer_accept(Multiplexer *multiplexer); /* returns NULL if no new stream is waiting */
/* End all streams because the connection is lost, and free the buffers. Data that have arrived can still be read. */
void multiplexer_end(Multiplexer *multiplexer);

/* Queue the stream's owner in `ready`, unless it is queued already. */
void stream_notify(Stream *stream);
/* Move up to `size` unread bytes to `buffer`. Returns false if the stream has ended and no data are left. */
bool stream_read(Stream *stream, Buffer *buffer, size_t size);
/* Take as much from `out` as flow control allows. Returns false if the stream has ended. */
bool stream_write(Stream *stream, Buffer *out);
/* Send `data`, which other streams probably send next, in a KEEP or REPEAT frame. Returns false, and sends nothing, if
   the other side lacks those frames or if the stream cannot take all of `data` now. */
bool stream_write_shared(Stream *stream, Slice data);
void stream_shutdown(Stream *stream); /* closes the stream, which stays allocated */
void stream_free(Stream *stream);     /* also closes the stream */
