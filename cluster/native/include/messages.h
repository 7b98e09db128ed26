/* Bytes that others read: the two messages of a stable term as proto/raft.proto has them, on gRPC's stream, and the
   records of the log (cluster/wal/format.py). Pure, and as distrustful as bytes.h. */

#pragma once

#include "bytes.h"

enum {
    APPEND_ENTRIES = 3, APPEND_RESPONSE = 4, OTHER_MESSAGE = 8, BROKEN = -1, /* fields of `Message` */
    FRAME_HEAD_BYTES = 9, PREFIX_BYTES = 5,  /* of HTTP/2, and of a gRPC message */
    RECORD_HEAD_BYTES = 40,
    EFFECTS = 1, KIND_ENTRY = 16,
};

typedef struct {
    uint64_t term, prev_index, prev_term, commit_index, round;
    Slice fields; /* all of it again, for next_entry */
} AppendEntries;

typedef struct {
    uint64_t index, term, kind;
    Slice payload;
} Entry;

typedef struct {
    uint64_t term, success, match_index, match_term, round;
} AppendResponse;

/* False: it is not one of several messages, in the session and order that these say. */
bool read_frame(Slice frame, uint64_t session, uint64_t sequence);
/* The next message of a frame: which of the two it is, 0 if there is none, OTHER_MESSAGE if it has nothing to do with
   the log (then all of it is `other`), BROKEN for everything else. */
int next_message(Slice *frame, AppendEntries *append, AppendResponse *response, Slice *other);
bool next_entry(Slice *fields, Entry *entry); /* `entry->payload.data` is NULL if it cannot be read */

/* A message is written from its end to its beginning, since each length stands before what it measures. */
typedef struct {
    uint8_t bytes[192];
    size_t at;
    size_t behind; /* of a payload that follows */
} Head;
void write_append(Head *head, const AppendEntries *append, const Entry *entry); /* `entry`: or NULL */
void write_response(Head *head, const AppendResponse *response);
void write_frame(Head *head, uint64_t session, uint64_t sequence);

extern uint32_t crc_of_byte[256]; /* for processors without an instruction; Python fills it in */
uint32_t crc32c(uint32_t crc, const void *data, size_t size); /* of what comes behind something with `crc` */
uint64_t read_number(const char *data, int size);             /* little-endian, as in the log */
void write_number(char *data, int size, uint64_t value);
/* `has_room`: the payload gets some for a seal (encrypt.h). */
void add_record(Buffer *records, uint64_t position, const Entry *entry, bool has_room);
/* They are one batch, written with one sync: begins at `position`. */
void end_batch(char *records, size_t size, uint32_t seed, uint64_t position);
