/* Growable buffers, and the part of RESP that the native path needs. No I/O and no Python API.

   Client input is untrusted: nothing here reads beyond the given `size`, and no memory is reserved for a length that
   a client merely claims. */

#pragma once

#include <stdbool.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#include "fatal.h"

/* A byte queue that holds data[begin .. end). If memory runs out, the process ends (fatal.h). */
typedef struct {
    char *data;
    size_t begin, end, capacity;
    size_t *references; /* NULL, or the number of buffers that share `data`. They are full, and copy it to append */
} Buffer;

enum { LARGEST_CAPACITY_KEPT = 1 << 20 }; /* by a buffer that is empty */

static inline size_t buffer_size(const Buffer *buffer) { return buffer->end - buffer->begin; }
static inline char *buffer_start(const Buffer *buffer) { return buffer->data ? buffer->data + buffer->begin : ""; }
void buffer_free(Buffer *buffer);
Buffer buffer_share(Buffer *buffer); /* returns another buffer with the same bytes, which must not be empty */
/* Compact or grow a buffer that lacks `size` free bytes at its end, and return those bytes. */
char *buffer_make_room(Buffer *buffer, size_t size);
/* Reserve `size` bytes at the end and return them. Call `buffer_added` with the number used. */
static inline char *buffer_reserve(Buffer *buffer, size_t size) {
    bool fits = buffer->data != NULL && buffer->capacity - buffer->end >= size;
    return fits ? buffer->data + buffer->end : buffer_make_room(buffer, size);
}
static inline void buffer_added(Buffer *buffer, size_t size) { buffer->end += size; }
static inline void buffer_append(Buffer *buffer, const void *data, size_t size) {
    if (size > 0) {
        memcpy(buffer_reserve(buffer, size), data, size);
        buffer->end += size;
    }
}
/* Remove `size` bytes from the front. */
static inline void buffer_take(Buffer *buffer, size_t size) {
    INVARIANT(size <= buffer_size(buffer), "only bytes that a buffer holds are removed");
    buffer->begin += size;
    if (buffer->begin == buffer->end)
        buffer->begin = buffer->end = 0;
    if (buffer->end == 0 && (buffer->capacity > LARGEST_CAPACITY_KEPT || buffer->references != NULL))
        buffer_free(buffer);
}
static inline void buffer_clear(Buffer *buffer) { buffer_take(buffer, buffer_size(buffer)); }

typedef struct {
    const char *data;
    size_t size;
} Slice;

enum {
    INCOMPLETE = 0,
    NOT_RESP = -1,
};

/* Parse one command, a strict array of bulk strings, at the start of `data`. Returns its length, INCOMPLETE or
   NOT_RESP (also for rare valid forms: an inline command, a leading zero). Stores the first `args_max` arguments in
   `args`, and the number of all arguments in `count`. */
long command_length(const char *data, size_t size, Slice *args, int args_max, int *count);

/* The progress of `command_is_incomplete`. Start with zeros. */
typedef struct {
    size_t position; /* offset of the next argument; 0 before the header is read */
    long args_left;
} CommandScan;
/* Return whether `command_length` would return INCOMPLETE. If so, call again with the same command and more data
   appended; each argument is scanned only once. */
bool command_is_incomplete(CommandScan *scan, const char *data, size_t size);

/* The state of `reply_length`, which finds the end of a RESP2 or RESP3 reply and scans each element only once. Start
   with zeros. After INCOMPLETE, call again with the same reply and more data appended. */
typedef struct {
    size_t position;  /* offset of the next element */
    uint64_t waiting; /* elements still expected; 0 before the scan starts */
} ReplyScan;
long reply_length(ReplyScan *scan, const char *data, size_t size);

/* Read or write a little-endian number of `size` bytes, as in the WAL. */
static inline uint64_t read_number(const char *data, int size) {
    uint64_t value = 0;
    while (size-- > 0)
        value = value << 8 | (uint8_t)data[size];
    return value;
}
static inline void write_number(char *data, int size, uint64_t value) {
    for (int i = 0; i < size; i++, value >>= 8)
        data[i] = (char)value;
}

int key_slot(const char *key, size_t size); /* must match cluster/shard/routing/slots.py */

/* Return whether `text` equals `word` in any letter case. `word` must be in lower case. */
bool slice_is(Slice text, const char *word);
static inline bool slices_are_equal(Slice one, Slice other) {
    return one.size == other.size && memcmp(one.data, other.data, one.size) == 0;
}
static inline bool starts_with(Slice text, const char *start) {
    return text.size >= strlen(start) && memcmp(text.data, start, strlen(start)) == 0;
}
/* Parse a number without sign or leading zero. Returns -1 for anything else, and for more than 18 digits. */
int64_t slice_number(Slice text);
static inline Slice buffer_slice(const Buffer *buffer) { return (Slice){buffer_start(buffer), buffer_size(buffer)}; }
void append_slice(Buffer *buffer, Slice text);
void append_text(Buffer *buffer, const char *text);
void append_header(Buffer *buffer, char kind, size_t length); /* appends a RESP length line, such as `*3\r\n` */
void append_bulk(Buffer *buffer, Slice text);
void append_bulk_number(Buffer *buffer, uint64_t number); /* in decimal */
