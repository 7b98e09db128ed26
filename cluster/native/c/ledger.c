/* Decides where log entries may end, and keeps the completion records until then. */

#include "ledger.h"

enum { ENCODED_HEAD_BYTES = SESSION_KEY_BYTES + 8 + 4 };

/* The header of a record in `Ledger.records`. The reply follows. */
typedef struct {
    CommandId id;
    uint64_t begin, end; /* the command's effects lie between these offsets */
    int32_t size;        /* of the reply, or a marker */
} Record;

/* -- cuts ------------------------------------------------------------------------------------------------ */

static void cut_at(Ledger *ledger, uint64_t offset) {
    if (offset > ledger->cut) {
        ledger->cut = offset;
        ledger->cuts++;
    }
}

void ledger_reset(Ledger *ledger, uint64_t offset) {
    ledger->cut = ledger->boundary = offset;
    ledger->probed = ledger->lost_before_probe = 0;
    ledger->blocked -= (uint32_t)(buffer_size(&ledger->lost) / sizeof(CommandId));
    buffer_free(&ledger->lost);
    buffer_free(&ledger->records);
}

void ledger_on_boundary(Ledger *ledger, uint64_t offset) {
    if (offset > ledger->boundary)
        ledger->boundary = offset;
    if (ledger->running == 0 && ledger->blocked == 0)
        cut_at(ledger, ledger->boundary);
}

bool ledger_may_start(const Ledger *ledger, uint64_t *held_until) {
    bool may_start = ledger->boundary == ledger->cut || (*held_until > 0 && ledger->cuts >= *held_until);
    may_start = may_start && ledger->hold == HOLD_NONE;
    *held_until = may_start ? 0 : ledger->cuts + 1;
    return may_start;
}

void ledger_set_hold(Ledger *ledger, Hold hold) {
    ledger->cuts += hold < ledger->hold;
    ledger->hold = hold;
}

bool ledger_may_span(const Ledger *ledger, uint64_t offset) {
    for (size_t at = 0; at < buffer_size(&ledger->records);) {
        Record record;
        memcpy(&record, ledger->records.data + ledger->records.begin + at, sizeof record);
        if (record.begin < offset && offset < record.end)
            return true;
        at += sizeof record + (record.size > 0 ? (size_t)record.size : 0);
    }
    return false;
}

void ledger_start(Ledger *ledger, uint32_t running, uint32_t blocked) {
    ledger->running += running;
    ledger->blocked += blocked;
    ledger->probed = 0;
}

void ledger_wake(Ledger *ledger) {
    INVARIANT(ledger->blocked > 0, "only a blocked command is woken");
    ledger->blocked--;
    ledger_start(ledger, 1, 0);
}

void ledger_finish(Ledger *ledger, uint64_t end) {
    INVARIANT(ledger->running > 0, "only a running command finishes");
    ledger->running--;
    ledger_on_boundary(ledger, end);
}

bool ledger_needs_probe(const Ledger *ledger) {
    bool is_waiting = ledger->boundary > ledger->cut || buffer_size(&ledger->lost) > 0;
    return is_waiting && ledger->running == 0 && !ledger->is_probing;
}

void ledger_begin_probe(Ledger *ledger) {
    ledger->is_probing = true;
    ledger->probed = ledger->boundary;
    ledger->lost_before_probe = buffer_size(&ledger->lost);
}

void ledger_end_probe(Ledger *ledger, bool is_answered) {
    for (; is_answered && ledger->lost_before_probe > 0; ledger->lost_before_probe -= sizeof(CommandId)) {
        ledger_add_marker(ledger, (const CommandId *)buffer_start(&ledger->lost), RECORD_IN_DOUBT);
        buffer_take(&ledger->lost, sizeof(CommandId));
        ledger->blocked--;
    }
    if (is_answered)
        cut_at(ledger, ledger->probed);
    ledger->is_probing = false;
    ledger->probed = 0;
}

bool ledger_needs_python(const Ledger *ledger) {
    return ledger_needs_probe(ledger) || (ledger->notice_at > 0 && ledger->cuts >= ledger->notice_at);
}

/* -- records --------------------------------------------------------------------------------------------- */

void ledger_add_marker(Ledger *ledger, const CommandId *id, int32_t marker) {
    Record record = {*id, ledger->cut, ledger->cut, marker};
    buffer_append(&ledger->records, &record, sizeof record);
}

void ledger_add_lost(Ledger *ledger, const CommandId *id) {
    buffer_append(&ledger->lost, id, sizeof *id);
    ledger->blocked++;
}

static const char REPLY_LOST[] =
    "-EXECUTED The command ran, but its reply was too large to keep. Do not repeat it\r\n";

Slice ledger_lost_reply(void) { return (Slice){REPLY_LOST, sizeof REPLY_LOST - 1}; }

bool ledger_can_record(size_t size, size_t waiting, size_t write_bytes_max) {
    return size <= SHORT_REPLY_BYTES || waiting + size <= write_bytes_max ||
           (size <= RECORDED_REPLY_BYTES_MAX && waiting + size <= UNLOGGED_BYTES_MAX);
}

void ledger_add_reply(Ledger *ledger, const CommandId *id, Slice head, Slice rest, uint64_t end,
                      bool writes) {
    size_t size = head.size + rest.size, bytes_max = end > ledger->cut ? INT32_MAX : IDLE_WRITE_BYTES_MAX;
    const char *ending = "";
    if (!ledger_can_record(size, buffer_size(&ledger->records), writes ? bytes_max : 0)) {
        bool is_error = (head.size > 0 ? head : rest).data[0] == '-';
        size = is_error ? SHORT_REPLY_BYTES - 2 : 0;
        head.size = head.size < size ? head.size : size;
        rest.size = size - head.size;
        ending = is_error ? "\r\n" : REPLY_LOST;
    }
    Record record = {*id, ledger->cut, end, (int32_t)(size + strlen(ending))};
    buffer_append(&ledger->records, &record, sizeof record);
    append_slice(&ledger->records, head);
    append_slice(&ledger->records, rest);
    append_text(&ledger->records, ending);
}

static void encode_record(const Record *record, const char *reply, Buffer *out) {
    char head[ENCODED_HEAD_BYTES];
    memcpy(head, record->id.key, SESSION_KEY_BYTES);
    write_number(head + SESSION_KEY_BYTES, 8, record->id.number);
    write_number(head + SESSION_KEY_BYTES + 8, 4, (uint32_t)record->size);
    buffer_append(out, head, sizeof head);
    buffer_append(out, reply, record->size > 0 ? (size_t)record->size : 0);
}

size_t ledger_encode(const Ledger *ledger, uint64_t end, Buffer *out) {
    size_t at = 0;
    bool is_final = true;
    for (Record record; at < buffer_size(&ledger->records);) {
        const char *start = ledger->records.data + ledger->records.begin + at;
        memcpy(&record, start, sizeof record);
        if (record.begin >= end && record.end > end)
            break;
        at += sizeof record + (record.size > 0 ? (size_t)record.size : 0);
        is_final = is_final && record.end <= end;
        if (!is_final && record.size > 0) /* the entry may or may not have the command's effects */
            record.size = RECORD_IN_DOUBT;
        if (out != NULL)
            encode_record(&record, start + sizeof record, out);
    }
    return at;
}

void ledger_remove_final(Ledger *ledger, uint64_t end) {
    for (Record record; buffer_size(&ledger->records) > 0;) {
        memcpy(&record, buffer_start(&ledger->records), sizeof record);
        if (record.end > end)
            return;
        buffer_take(&ledger->records, sizeof record + (record.size > 0 ? (size_t)record.size : 0));
    }
}

void ledger_encode_lost(const Ledger *ledger, Buffer *out) {
    const CommandId *ids = (const CommandId *)buffer_start(&ledger->lost);
    for (size_t place = 0; place < buffer_size(&ledger->lost) / sizeof *ids; place++)
        encode_record(&(Record){.id = ids[place], .size = RECORD_IN_DOUBT}, "", out);
}

void ledger_take_entry(Ledger *ledger, uint64_t end, Buffer *out) {
    /* An envelope in MessagePack (cluster/shard/envelope.py): an array of the tag, and of bytes with a 32-bit
     * size */
    static const char HEAD[] = "\x92\xab"
                               "completions\xc6....";
    if (ledger_encode(ledger, end, NULL) == 0)
        return;
    append_text(out, HEAD);
    size_t body_at = buffer_size(out);
    ledger_encode(ledger, end, out);
    ledger_remove_final(ledger, end);
    for (size_t size = buffer_size(out) - body_at, place = 1; place <= 4; place++, size >>= 8)
        buffer_start(out)[body_at - place] = (char)size;
}
