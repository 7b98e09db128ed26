/* Wire and disk formats: the two messages of a stable term (proto/raft.proto) on the gRPC stream, and WAL records
   (cluster/wal/format.py). No I/O. As in bytes.h, input is untrusted. */

#pragma once

#include "bytes.h"

enum {
    APPEND_ENTRIES = 3, APPEND_RESPONSE = 4, OTHER_MESSAGE = 8, BROKEN = -1, /* field numbers in `Message` */
    FRAME_HEAD_BYTES = 9, PREFIX_BYTES = 5,  /* the HTTP/2 frame header; the gRPC message prefix */
    RECORD_HEAD_BYTES = 40,
    EFFECTS = 1, RECORD = 7, KIND_ENTRY = 16,
};

typedef struct {
    uint64_t term, prev_index, prev_term, commit_index, round;
    Slice fields; /* the whole encoded message, for next_entry */
} AppendEntries;

typedef struct {
    uint64_t index, term, kind;
    Slice payload;
} Entry;

typedef struct {
    uint64_t term, success, match_index, match_term, round;
} AppendResponse;

/* Return whether `frame` is a frame of messages with the expected session and sequence number. */
bool read_frame(Slice frame, uint64_t session, uint64_t sequence);
/* Decode the next message of a frame. Returns APPEND_ENTRIES or APPEND_RESPONSE, 0 at the end, OTHER_MESSAGE for a
   message that does not affect the log (stored whole in `other`), and BROKEN for anything else. */
int next_message(Slice *frame, AppendEntries *append, AppendResponse *response, Slice *other);
bool next_entry(Slice *fields, Entry *entry); /* `entry->payload.data` is NULL if the entry is malformed */

/* A message header under construction. It is written backwards, because each length precedes the data that it
   measures. */
typedef struct {
    uint8_t bytes[192];
    size_t at;
    size_t behind; /* size of the payload that follows the header */
} Head;
void write_append(Head *head, const AppendEntries *append, const Entry *entry); /* `entry` is NULL for a heartbeat */
void write_response(Head *head, const AppendResponse *response);
void write_frame(Head *head, uint64_t session, uint64_t sequence);

extern uint32_t crc_of_byte[256]; /* table for processors without a CRC instruction; Python fills it in */
uint32_t crc32c(uint32_t crc, const void *data, size_t size); /* extends `crc` with `data` */
/* Append a WAL record for `entry`. With `encrypts`, reserve space for the salt and tag (encrypt.h). */
void add_record(Buffer *records, uint64_t position, const Entry *entry, bool encrypts);
/* Finish `records` as one batch that is written at `position` with one sync: fill in the batch fields and checksums.
   */
void end_batch(char *records, size_t size, uint32_t seed, uint64_t position);
