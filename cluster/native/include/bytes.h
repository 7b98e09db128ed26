/* Bytes: buffers that grow, and as much of RESP as the common path needs. No I/O, nothing of Python's.

   What a client sends is hostile. So nothing here reads beyond the `size` it was given, and no length that a
   client only claims makes us reserve memory. */

#pragma once

#include <stdbool.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

/* Holds data[begin .. end). When memory runs out it becomes `failed`: its owner looks at
   that once a turn, and gives up what it was for, not the process. */
typedef struct {
    char *data;
    size_t begin, end, capacity;
    bool failed;
} Buffer;

static inline size_t buffer_size(const Buffer *buffer) { return buffer->end - buffer->begin; }
static inline char *buffer_start(const Buffer *buffer) { return buffer->data ? buffer->data + buffer->begin : ""; }
/* Room for `size` more bytes behind the end; NULL if there is no memory. `buffer_added` says how many came. */
char *buffer_room(Buffer *buffer, size_t size);
static inline void buffer_added(Buffer *buffer, size_t size) { buffer->end += size; }
bool buffer_append(Buffer *buffer, const void *data, size_t size); /* false: no memory */
void buffer_take(Buffer *buffer, size_t size); /* away from the front */
static inline void buffer_clear(Buffer *buffer) { buffer_take(buffer, buffer_size(buffer)); }
void buffer_free(Buffer *buffer);

typedef struct {
    const char *data;
    size_t size;
} Slice;

enum {
    INCOMPLETE = 0,
    NOT_RESP = -1,
};

/* One command, a strict array of bulk strings, at the beginning of `data`. Returns its length, INCOMPLETE or
   NOT_RESP (also for what is valid and rare: an inline command, a leading zero). The first `args_max` arguments
   go to `args`, their number to `count`. */
long command_length(const char *data, size_t size, Slice *args, int args_max, int *count);

/* Finds where a reply of the engine ends, in RESP2 or 3. Looks at each element once, however the bytes are cut:
   begin with zeros, and call it again with the same reply and more behind it. */
typedef struct {
    size_t position;  /* the next element */
    uint64_t waiting; /* elements that are to come; 0: nothing was looked at */
} ReplyScan;
long reply_length(ReplyScan *scan, const char *data, size_t size);

int key_slot(const char *key, size_t size); /* as cluster/shard/routing/slots.py */
