#include "client_record.h"

static void free_text(Slice *text) {
    free((char *)text->data);
    *text = (Slice){NULL, 0};
}

static void set_text(Slice *text, Slice value) {
    char *copy = reallocate((char *)text->data, value.size + 1);
    memcpy(copy, value.data, value.size);
    *text = (Slice){copy, value.size};
}

void client_record_set_address(ClientRecord *record, Slice address) { set_text(&record->address, address); }

void client_record_set_token(ClientRecord *record, Slice token) { set_text(&record->token, token); }

void client_record_set_field(ClientRecord *record, ClientField field, Slice value) {
    if (value.data == NULL)
        free_text(&record->fields[field]);
    else
        set_text(&record->fields[field], value);
}

void client_record_apply(ClientRecord *record, const RecordChange *change) {
    for (int field = 0; field < CLIENT_FIELDS; field++)
        if (change->fields[field].data != NULL) {
            set_text(&record->fields[field], change->fields[field]);
            record->changes++;
        }
}

void client_record_free(ClientRecord *record) {
    for (int field = 0; field < CLIENT_FIELDS; field++)
        free_text(&record->fields[field]);
    free_text(&record->address);
    free_text(&record->token);
}

void client_record_begin_piece(ClientRecord *record, size_t size, int64_t now_us) {
    enum { PIECES_BYTES_MIN = 4 << 10, PIECE_DELAY_US_MAX = 10000000 }; /* as in connection_record.py */
    record->fresh_input_us = now_us;
    if (size == 0)
        return;
    if (record->bytes_in - record->piece_start < PIECES_BYTES_MIN ||
        now_us - record->last_write_us > PIECE_DELAY_US_MAX)
        record->last_write_us = 0;
    record->piece_start = record->bytes_in - size;
    record->replies_start = record->bytes_out;
}
