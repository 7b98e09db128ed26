/* A client's identity, and the state that C has given its connection by repeating a command such as AUTH.

   Python applies these fields to its `ClientRecord` (cluster/front/engine/client_record.py), and then clears
   them. So a client without a session has its whole record here. */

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
    Slice fields[CLIENT_FIELDS]; /* owned; `data` is NULL in a field that is not set */
    bool has_fields;
    /* Only for a client that C has admitted (admission.h): */
    uint64_t id;   /* as CLIENT LIST shows it */
    Slice address; /* host:port; owned */
    int64_t since_us;
    uint32_t logins; /* that C has repeated */
} ClientRecord;

/* The effect of a command on its connection. Python owns the memory of the slices. */
typedef struct {
    Slice fields[CLIENT_FIELDS]; /* `data` is NULL in a field that the command does not set */
    /* `data` is NULL unless the command sets the user, the RESP version or the database. */
    Slice greeting;
    bool may_not_transact; /* valid together with `greeting` */
} RecordChange;

void client_record_set_address(ClientRecord *record, Slice address);
void client_record_set_fields(ClientRecord *record, const RecordChange *change);
void client_record_clear_fields(ClientRecord *record);
void client_record_free(ClientRecord *record);
