/* The one record of a client's identity, state and counters, from its connect to its close.

   C and the client's session both update it, each for the commands that it handles. Python sees it as a
   `ConnectionRecord` (cluster/native/record_binding.py). */

#pragma once

#include "bytes.h"

/* In the order of `RecordFields` in client_record.py. Numbers are stored as decimal text. */
typedef enum {
    FIELD_USER,
    FIELD_PASSWORD,
    FIELD_PROTOCOL,
    FIELD_DATABASE,
    FIELD_NAME,
    FIELD_LIBRARY_NAME,
    FIELD_LIBRARY_VERSION,
    CLIENT_FIELDS,
} ClientField;

typedef struct {
    uint64_t id;   /* as CLIENT LIST shows it */
    Slice address; /* host:port; owned */
    Slice token;   /* of the router whose AZIMUTH.OPEN C has answered; owned; otherwise `data` is NULL */
    int64_t since_us;
    Slice fields[CLIENT_FIELDS]; /* owned; `data` is NULL in a field that has its default value */
    uint64_t changes;            /* how often C has set a field; Python then decodes the fields again */
    uint64_t commands;           /* accepted by C, or parsed by the session */
    uint64_t rejected;           /* by the session, before their execution */
    const char *last_command;    /* its name, which outlives the client; NULL before the first command */
    bool is_control;             /* all commands were a forwarder's own requests */
    uint64_t bytes_in, bytes_out;
    int64_t received_us;    /* when data last arrived */
    int64_t fresh_input_us; /* when data last arrived while C had no input and no command in flight */
    uint64_t piece_start;   /* `bytes_in` before that data */
    uint64_t replies_start; /* `bytes_out` at that time */
    int64_t last_write_us;  /* when a write of the current pipeline was last answered; 0 if none was */
    uint64_t waited_bytes;  /* `bytes_in` at the last reply for which the client has had to wait */
} ClientRecord;

/* The effect of a command on its connection. Python owns the memory of the slices. */
typedef struct {
    Slice fields[CLIENT_FIELDS]; /* `data` is NULL in a field that the command does not set */
    /* `data` is NULL unless the command sets the user, the RESP version or the database. */
    Slice greeting;
    bool may_not_transact; /* valid together with `greeting` */
} RecordChange;

void client_record_set_address(ClientRecord *record, Slice address);
void client_record_set_token(ClientRecord *record, Slice token);
/* Set a field to a copy of `value`, or to its default if `value.data` is NULL. */
void client_record_set_field(ClientRecord *record, ClientField field, Slice value);
/* Set the fields that a command sets when C repeats it. */
void client_record_apply(ClientRecord *record, const RecordChange *change);
void client_record_free(ClientRecord *record);

/* Record that the last `size` bytes of input have found the client idle. They begin a new pipeline, unless
   they may be a piece of the last one (cluster/front/session/pipeline_writes.py). */
void client_record_begin_piece(ClientRecord *record, size_t size, int64_t now_us);
