/* The steady path of a shard's log, without I/O: entries are cut, recorded, sent, acknowledged and counted here while
   a term is stable, on its leader and on its followers.

   Python lends it one term (cluster/raft/native_handoff.py) and takes it back whole: at once when it needs the log itself, and
   when `stops` says that something came which is not in here. Nothing was done about that yet. Why the rules are what
   they are stands with Python's: shard/batcher.py, raft/node.py, raft/quorum.py, raft/leader/lease.py. */

#pragma once

#include "messages.h"
#include "tls.h"

enum {
    PEERS_MAX = 6,
    ROUNDS_KEPT = 1024,
    INFLIGHT_MAX_ENTRIES = 8,
    BOUNDARIES_MAX = 16,
    GATHER_BYTES = 32 << 10,
    ENTRY_BYTES_MAX = 1000 << 10, /* a message goes into one frame of HTTP/2 */
    RECORDS_BYTES_MAX = 8 << 20,  /* then Python has to fetch them */
    HOLD_US = 1000,        /* an entry waits so long for clients to come back … */
    ENGINE_HOLD_US = 2000, /* … and so much longer for the engine to execute what they sent */
    SLOW_DISK_US = 200000, /* for one batch: Python commits without this disk, or ends the node if it has failed */
    STRAY_US = 10000,      /* then the front asks for the engine's offset */
    NEWS_US = 10000,       /* until followers hear of a commit that nothing follows */
    BUSY_US = 8 * NEWS_US, /* so eight commits in a row are told at once */
    FEED_US = 20000,       /* how often Python hears of commits, for the replica's engine */
    SILENT_HEARTBEATS = 3, /* that did not come: Python sees to the leader */
    PASSED_HEAD_BYTES = 8,
};

typedef struct {
    Wire wire; /* none: Python has it, or it is away: what it acknowledged stands still */
    /* gRPC's stream, as runtime/net/grpc_stream.py and runtime/net/peer_transport.py have it */
    uint32_t stream;
    uint64_t session, frames_said, frames_heard;
    int64_t call_window, connection_window;
    uint64_t taken; /* bytes for which it has got no credit back */
    Buffer input, out;
    /* Of a leader's peer */
    uint64_t match;
    uint64_t round;     /* the newest that it has answered … */
    int64_t sent_us;    /* … and when that was sent */
} Peer;

typedef struct {
    uint64_t index, end; /* of an entry: in the log, and in the stream of effects */
} Proposal;

typedef struct {
    bool runs, leads;
    const char *stops; /* why; NULL: it goes on */
    bool is_stuck; /* the next entry is too large for us, or for this segment: Python's. Heartbeats go on */
    uint64_t term, last, stable, committed; /* indexes; `committed` is at most `last` */
    Peer peers[PEERS_MAX];
    int peers_count;
    uint64_t round;
    int64_t heartbeat_us;
    int64_t heard_us; /* from the leader */
    int64_t quiet_us, turned_us; /* since then, as of the last turn. A jump of the clock counts as one step only */
    uint64_t fetched; /* what was committed and durable here when Python last asked, and when that was */
    int64_t fetched_us;
    uint64_t bytes_said, bytes_heard; /* since then */
    Buffer passed; /* messages for Python: which peer, size, bytes */
    /* Records that Python has not fetched: so many bytes are durable, or are being written */
    Buffer records;
    uint64_t position, segment_end; /* in the segment's file */
    uint32_t seed;
    bool has_room; /* in each record for a seal, which the disk's thread sets */
    size_t durable, writing;
    uint64_t writing_last;
    int64_t disk_idle_us; /* when it last had nothing to write */
    /* Of a leader */
    uint64_t first_round, told; /* `told`: what followers know to be committed */
    int64_t said_us;            /* when they last heard from us */
    uint64_t counted;           /* the commit that `is_rare` saw last … */
    int64_t busy_until_us;      /* … each of which adds NEWS_US to this */
    int64_t sent_us[ROUNDS_KEPT], lease_us, lease_until_us;
    Buffer effects; /* from `proposed` on */
    uint64_t proposed, committed_offset;
    uint64_t boundaries[BOUNDARIES_MAX];
    int boundaries_count;
    uint32_t crc; /* of the stream before `proposed` */
    char major_minor[3];
    Proposal inflight[INFLIGHT_MAX_ENTRIES];
    int inflight_count;
    uint64_t usual_bytes;
    /* Commands, as the front counts them: the newest write, the newest whose effects are here, and the one that the
       next entry waits for (0: not chosen yet) */
    uint64_t last_write, executed, awaited;
    int64_t holds_until_us; /* 0: it does not hold */
    int64_t stray_since_us; /* effects wait of which no offset says that they are whole (an expiry); 0: none do */
} Log;

void log_hear(Log *log, Peer *peer, int64_t now_us); /* what has come stands in `peer->input` */
void log_say(Log *log, Peer *peer, Slice message); /* a whole `Message` of Python's */
void log_boundary(Log *log, uint64_t offset);
void log_count_answers(Log *log); /* of a leader: what is committed, and until when the lease holds */
void log_turn(Log *log, int64_t now_us); /* what is due */
void log_end(Log *log, int64_t now_us);  /* Python takes it back, and may need a while for what comes next */
bool log_has_commits(const Log *log);    /* of a follower, for its engine */
bool log_needs_boundary(Log *log, int64_t now_us);
int64_t log_due_us(const Log *log);      /* … and when something will be, if nothing comes */
/* Begin to write: the next batch, which stays where it is until `log_written`. False: there is none. */
bool log_write(Log *log, Slice *batch, uint64_t *position);
void log_written(Log *log);
Slice log_unwritten(Log *log); /* all records that are not durable, as one batch */
