/* The ledger of a primary's numbered commands. The C counterpart of cluster/shard/ledger.py, which explains
   the rules and the format of the records. Python's lanes use this ledger too, if the node has a native path.
 */

#pragma once

#include "bytes.h"

enum {
    SESSION_KEY_BYTES = 16,
    RECORDED_REPLY_BYTES_MAX = 512 << 10,
    UNLOGGED_BYTES_MAX = 8 << 20,
    IDLE_WRITE_BYTES_MAX = 16 << 20,
    SHORT_REPLY_BYTES = 256,
};

/* What a record says instead of a reply. */
enum { RECORD_IN_DOUBT = -1, RECORD_WAITING = -2 };

/* The name of a numbered command. */
typedef struct {
    char key[SESSION_KEY_BYTES]; /* of its connection */
    uint64_t number;             /* 0 for a command without a number */
} CommandId;

typedef enum { HOLD_NONE, HOLD_NUMBERED, HOLD_ALL } Hold;

typedef struct {
    uint64_t boundary; /* the newest offset at which a command ends */
    uint64_t cut;      /* the newest offset at which an entry may end */
    uint64_t cuts;     /* how often `cut` has advanced, or held lanes were released */
    uint32_t running, blocked;
    Hold hold;
    bool is_probing;
    uint64_t probed;    /* the boundary that the current probe confirms; 0 if the probe has become invalid */
    uint64_t notice_at; /* Python is woken when `cuts` reaches this; 0 if it does not wait */
    Buffer records;     /* those that are not in the log yet */
    Buffer lost;        /* the `CommandId`s that are in doubt, if the engine is still alive */
    size_t lost_before_probe; /* the size of those that the current probe confirms */
} Ledger;

void ledger_reset(Ledger *ledger, uint64_t offset); /* drops all records, and frees their memory */
void ledger_on_boundary(Ledger *ledger, uint64_t offset);
/* Return whether a lane may send numbered commands now. `held_until` is the lane's own state, and starts as
 * 0. */
bool ledger_may_start(const Ledger *ledger, uint64_t *held_until);
void ledger_set_hold(Ledger *ledger, Hold hold);
bool ledger_may_span(const Ledger *ledger, uint64_t offset);
void ledger_start(Ledger *ledger, uint32_t running, uint32_t blocked);
void ledger_wake(Ledger *ledger); /* counts a blocked command as running */
/* Return whether a reply of `size` bytes is recorded in full while `waiting` bytes of others wait. */
bool ledger_can_record(size_t size, size_t waiting, size_t write_bytes_max); /* 0 for a read */
/* Return the error that is recorded instead of a larger reply. */
Slice ledger_lost_reply(void);
/* Record a reply, which consists of `head` and `rest`. The command has ended at or before the offset `end`.
 */
void ledger_add_reply(Ledger *ledger, const CommandId *id, Slice head, Slice rest, uint64_t end, bool writes);
void ledger_add_marker(Ledger *ledger, const CommandId *id, int32_t marker);
/* Let a running command count as blocked from its `ledger_finish` until the next probe, and then as in doubt.
 */
void ledger_add_lost(Ledger *ledger, const CommandId *id);
void ledger_finish(Ledger *ledger, uint64_t end); /* ends a running command; `end` is 0 if it is unknown */
bool ledger_needs_probe(const Ledger *ledger);
void ledger_begin_probe(Ledger *ledger);
void ledger_end_probe(Ledger *ledger, bool is_answered);
bool ledger_needs_python(const Ledger *ledger);
/* Append the encoded records for an entry that ends at the offset `end` to `out`, unless that is NULL.
   Returns the size that they have in `records`, which is not less than that of their encoding. */
size_t ledger_encode(const Ledger *ledger, uint64_t end, Buffer *out);
void ledger_encode_lost(const Ledger *ledger, Buffer *out); /* appends their markers */
void ledger_remove_final(Ledger *ledger, uint64_t end); /* removes the records that no later entry needs */
/* Select records like `ledger_encode`, remove the final ones, and append the payload of their RECORD entry to
 * `out`. Does nothing if there are none. */
void ledger_take_entry(Ledger *ledger, uint64_t end, Buffer *out);
