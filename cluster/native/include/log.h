/* The native path for a shard's log, without I/O. While a term is stable, it batches, records, sends, acknowledges
   and commits entries, on the leader and on followers.

   Python hands the log off (cluster/raft/native_handoff.py) and reclaims it when it needs the log itself, or when
   `stops` reports an event that this code does not handle and has left unprocessed. The rules are explained in the
   Python modules: shard/batcher.py, raft/node.py, raft/quorum.py, raft/leader/lease.py. */

#pragma once

#include "ledger.h"
#include "messages.h"
#include "tls.h"

enum {
    PEERS_MAX = 6,
    ROUNDS_KEPT = 1024,
    INFLIGHT_MAX_ENTRIES = 8,
    BOUNDARIES_MAX = 16,
    PIPELINED_GATHER_BYTES = 512 << 10, /* replaces `gather_bytes` if there is an `entry_interval_us` */
    RECORDS_BYTES_MAX = 8 << 20,  /* beyond this, Python must fetch the records */
    HOLD_US = 2000,        /* how long an entry waits at most for writes that are under way */
    SLOW_DISK_US = 200000, /* per batch; then Python reclaims the log, and stops the node if the disk failed */
    STRAY_US = 10000,      /* after this long with effects but no boundary, ask for the engine's offset */
    COMMIT_NOTICE_US = 10000,       /* longest delay before followers are sent a commit that no entry follows */
    BUSY_US = 8 * COMMIT_NOTICE_US, /* allows a burst of eight commits to be announced immediately */
    FEED_US = 20000,       /* how often Python fetches commits to feed the engine of a replica */
    SILENT_HEARTBEATS = 3, /* after this many missed heartbeats, Python reclaims the log */
    PASSED_HEAD_BYTES = 8,
    CLOCK_JUMP_US = 1000000, /* after a larger jump, Python decides about new entries (node/health/clocks.py) */
};

typedef struct {
    Wire wire; /* no socket if Python has the connection or the peer is down; `match` then stays fixed */
    /* The gRPC stream's state, as in runtime/net/grpc_stream.py and runtime/net/peer_transport.py */
    uint32_t stream;
    uint64_t session, frames_sent, frames_received;
    int64_t call_window, connection_window;
    uint64_t taken; /* received bytes whose flow control credit has not been returned */
    Buffer input, out;
    /* Used on the leader: */
    uint64_t match;
    uint64_t round;     /* the newest round that the peer has answered */
    int64_t sent_us;    /* when that round was sent */
} Peer;

typedef struct {
    uint64_t index, end; /* an entry's log index, and its end offset in the effect stream */
} Proposal;

typedef struct {
    bool runs, leads;
    const char *stops; /* why Python must reclaim the log; NULL while running */
    /* The next entry is too large for this code or this segment, so Python must take it; heartbeats continue */
    bool is_stuck;
    uint64_t term, last, stable, committed; /* `last`, `stable` and `committed` are indexes; `committed` <= `last` */
    Peer peers[PEERS_MAX];
    int peers_count;
    uint64_t round;
    int64_t heartbeat_us;
    /* When the last AppendEntries was accepted. Other messages do not count, because a node that has stepped down
       sends them too. */
    int64_t received_us;
    /* Time since then, as of the last turn (`turned_us`); a clock jump counts as only one step */
    int64_t quiet_us, turned_us;
    uint64_t fetched; /* the index that was committed and durable at Python's last fetch, at `fetched_us` */
    int64_t fetched_us;
    int64_t appended_us; /* when a follower last received an entry */
    bool has_clients;
    Buffer *followed_effects; /* a follower appends the effects of each new entry to it, unless it is NULL */
    uint64_t bytes_sent, bytes_received; /* since the last fetch */
    Buffer passed; /* messages for Python, each as peer number, size, bytes */
    /* WAL records that Python has not fetched. The first `durable` bytes are durable, and the bytes from there to
       `writing` are being written. */
    Buffer records;
    uint64_t position, segment_end; /* offsets in the segment file */
    uint32_t seed;
    bool encrypts; /* records reserve space for the salt and tag, which the disk thread fills in */
    size_t durable, writing;
    uint64_t writing_last;
    int64_t disk_idle_us; /* when the disk last had nothing to write */
    uint64_t proposed; /* the offset in the effect stream at which the log ends */
    uint32_t crc;      /* of the effect stream before `proposed` */
    /* Used on the leader: */
    int64_t unfetched_us_max; /* heartbeats end if Python has not fetched for this long */
    int64_t wall_offset_us;   /* at the handoff */
    uint64_t reported; /* the file offset up to which `log_unreported` has returned records */
    uint64_t first_round, sent_commit; /* `sent_commit` is the commit index last sent to the followers */
    uint64_t awaited_commit;         /* a commit index that is sent without delay, because a client is in WAIT */
    int64_t last_sent_us;            /* when the followers were last sent a message */
    uint64_t counted;           /* the last commit index that `is_infrequent_commit` saw */
    int64_t busy_until_us;      /* rate limit: each new commit adds COMMIT_NOTICE_US */
    int64_t sent_us[ROUNDS_KEPT], lease_us, lease_until_us;
    Buffer effects; /* the effect stream from offset `proposed` on */
    uint64_t committed_offset;
    uint64_t boundaries[BOUNDARIES_MAX];
    int boundaries_count;
    Ledger *ledger; /* has the records that precede each entry; NULL if there is none */
    char major_minor[3];
    Proposal inflight[INFLIGHT_MAX_ENTRIES];
    int inflight_count;
    /* Between distant members: the interval at which entries are proposed beside those in flight (0: none), and when
       the last one was proposed. See shard/pipelining.py. */
    int64_t entry_interval_us, proposed_us;
    bool has_writes_under_way; /* the front has accepted writes whose effects have not arrived yet */
    int64_t holds_until_us; /* the next entry is delayed until then; 0 if it is not delayed */
    int64_t stray_since_us; /* since when effects have waited without a boundary, as after an expiry; 0 if none do */
} Log;

void log_receive(Log *log, Peer *peer, int64_t now_us); /* processes the frames in `peer->input` */
void log_send(Log *log, Peer *peer, Slice message); /* sends a `Message` that Python has encoded */
/* Record an offset in the effect stream at which a command ends, and so an entry may end. */
void log_boundary(Log *log, uint64_t offset);
void log_count_answers(Log *log); /* on the leader: updates the commit index and the lease */
void log_turn(Log *log, int64_t now_us); /* does what is due: new entries, heartbeats, timeouts */
/* Sends a last heartbeat, because Python may be busy after reclaiming the log */
void log_end(Log *log, int64_t now_us);
bool log_has_commits(const Log *log);    /* whether a follower has new committed entries for its engine */
/* Return when to wake Python for those entries. Nobody reads a node without clients, so it waits for a pause in the
   writes, and until then Python fetches only at its ticks. */
int64_t log_feed_due_us(const Log *log);
/* Return whether effects have waited STRAY_US without a boundary, and if so restart that timer. */
bool log_needs_boundary(Log *log, int64_t now_us);
int64_t log_due_us(const Log *log);      /* returns when `log_turn` is next due if no input arrives */
/* Start a write and return the next batch, which stays in `records`. Call `log_written` when it is durable. Returns
   false if there is nothing to write or a write is in progress. */
bool log_write(Log *log, Slice *batch, uint64_t *position);
void log_written(Log *log);
Slice log_unwritten(Log *log); /* returns all records that are not durable, as one batch */
/* Return the records that are not durable and were not returned before, and their file offset, if a leader has committed
   beyond its own disk. Python must know every committed entry. */
Slice log_unreported(Log *log, uint64_t *position);
