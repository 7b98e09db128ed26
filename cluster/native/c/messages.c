#include "messages.h"

#include "encrypt.h"

/* -- protobuf ------------------------------------------------------------------------------------------------ */

enum { FIELDS_MAX = 8, FRAME_SESSION = 2, FRAME_SEQUENCE = 3, FRAME_MESSAGE = 4 };

typedef struct {
    uint64_t number, value;
    Slice bytes;
} Field;

static bool read_varint(Slice *rest, uint64_t *value) {
    *value = 0;
    for (int shift = 0; rest->size > 0 && shift < 64; shift += 7) {
        uint8_t byte = (uint8_t)*rest->data++;
        rest->size--;
        *value |= (uint64_t)(byte & 127) << shift;
        if (byte < 128)
            return true;
    }
    return false;
}

/* Decode the next field. Returns false at the end and on malformed input; in the latter case `rest` is not empty. */
static bool next_field(Slice *rest, Field *field) {
    Slice after = *rest;
    uint64_t tag;
    *field = (Field){0};
    if (!read_varint(&after, &tag) || !read_varint(&after, &field->value))
        return false;
    field->number = tag >> 3;
    if ((tag & 7) == 2) {
        if (field->value > after.size)
            return false;
        field->bytes = (Slice){after.data, (size_t)field->value};
        after.data += field->value;
        after.size -= (size_t)field->value;
    } else if ((tag & 7) != 0) {
        return false;
    }
    *rest = after;
    return true;
}

/* Decode a message's numeric fields into `numbers`, by field number, and its last bytes field into `bytes`. Returns
   the number of bytes fields, or BROKEN. */
static int read_fields(Slice message, uint64_t numbers[FIELDS_MAX], Slice *bytes) {
    Field field;
    int count = 0;
    memset(numbers, 0, FIELDS_MAX * sizeof *numbers);
    while (next_field(&message, &field)) {
        if (field.number >= FIELDS_MAX)
            return BROKEN;
        numbers[field.number] = field.value;
        if (field.bytes.data != NULL) {
            *bytes = field.bytes;
            count++;
        }
    }
    return message.size == 0 ? count : BROKEN;
}

bool read_frame(Slice frame, uint64_t session, uint64_t sequence) {
    uint64_t n[FIELDS_MAX];
    Slice unused;
    return read_fields(frame, n, &unused) > 0 && n[FRAME_SESSION] == session && n[FRAME_SEQUENCE] == sequence;
}

int next_message(Slice *frame, AppendEntries *append, AppendResponse *response, Slice *other) {
    /* Election, recovery and snapshot messages can affect the log, so Python must reclaim it first. */
    static const uint32_t RAFT = 1 << 1 | 1 << 2 | 1 << 5 | 1 << 9 | 1 << 10 | 1 << 11 | 1 << 12 | 1 << 13;
    uint64_t n[FIELDS_MAX];
    Slice unused;
    Field field, body;
    do {
        if (!next_field(frame, &field))
            return 0;
    } while (field.bytes.data == NULL);
    Slice message = *other = field.bytes;
    if (field.number != FRAME_MESSAGE || !next_field(&message, &body) || message.size > 0 || body.bytes.data == NULL)
        return BROKEN;
    if (body.number != APPEND_ENTRIES && body.number != APPEND_RESPONSE)
        return body.number >= 32 || RAFT >> body.number & 1 ? BROKEN : OTHER_MESSAGE;
    if (read_fields(body.bytes, n, &unused) == BROKEN)
        return BROKEN;
    if (body.number == APPEND_ENTRIES)
        *append = (AppendEntries){n[1], n[2], n[3], n[5], n[6], body.bytes};
    else
        *response = (AppendResponse){n[1], n[2], n[3], n[4], n[5]};
    return (int)body.number;
}

bool next_entry(Slice *fields, Entry *entry) {
    Field field;
    uint64_t n[FIELDS_MAX];
    while (next_field(fields, &field)) {
        if (field.bytes.data != NULL) {
            Slice payload = {"", 0};
            int count = read_fields(field.bytes, n, &payload);
            *entry = (Entry){n[1], n[2], n[3], count == BROKEN ? (Slice){0} : payload};
            return true;
        }
    }
    return false;
}

static void put_varint(Head *head, uint64_t value) {
    uint8_t digits[10];
    size_t count = 0;
    do {
        digits[count++] = (uint8_t)(value & 127) | 128;
        value >>= 7;
    } while (value > 0);
    digits[count - 1] &= 127;
    head->at -= count;
    memcpy(head->bytes + head->at, digits, count);
}

static void put_number(Head *head, uint64_t field, uint64_t value) {
    if (value > 0) {
        put_varint(head, value);
        put_varint(head, field << 3);
    }
}

/* Wrap everything written so far as one length-delimited field. */
static void wrap(Head *head, uint64_t field) {
    put_varint(head, sizeof head->bytes - head->at + head->behind);
    put_varint(head, field << 3 | 2);
}

void write_append(Head *head, const AppendEntries *append, const Entry *entry) {
    *head = (Head){.at = sizeof head->bytes, .behind = entry == NULL ? 0 : entry->payload.size};
    if (entry != NULL) {
        wrap(head, 4);
        put_number(head, 3, entry->kind);
        put_number(head, 2, entry->term);
        put_number(head, 1, entry->index);
        wrap(head, 4);
    }
    put_number(head, 6, append->round);
    put_number(head, 5, append->commit_index);
    put_number(head, 3, append->prev_term);
    put_number(head, 2, append->prev_index);
    put_number(head, 1, append->term);
    wrap(head, APPEND_ENTRIES);
}

void write_response(Head *head, const AppendResponse *response) {
    *head = (Head){.at = sizeof head->bytes};
    put_number(head, 5, response->round);
    put_number(head, 4, response->match_term);
    put_number(head, 3, response->match_index);
    put_number(head, 2, response->success);
    put_number(head, 1, response->term);
    wrap(head, APPEND_RESPONSE);
}

void write_frame(Head *head, uint64_t session, uint64_t sequence) {
    wrap(head, FRAME_MESSAGE);
    put_number(head, FRAME_SEQUENCE, sequence);
    put_number(head, FRAME_SESSION, session);
}

/* -- the log ------------------------------------------------------------------------------------------------- */

uint32_t crc_of_byte[256];

#if defined(__x86_64__)
__attribute__((target("sse4.2"))) static uint32_t crc32c_fast(uint32_t crc, const uint8_t *data, size_t size) {
    uint64_t wide = crc, word;
    for (; size >= 8; data += 8, size -= 8) {
        memcpy(&word, data, 8);
        wide = __builtin_ia32_crc32di(wide, word);
    }
    for (crc = (uint32_t)wide; size > 0; size--)
        crc = __builtin_ia32_crc32qi(crc, *data++);
    return crc;
}
#elif defined(__AARCH64EL__)
#ifdef __linux__
#include <sys/auxv.h>
#define HAS_CRC_INSTRUCTIONS (getauxval(AT_HWCAP) & HWCAP_CRC32)
#elif defined(__ARM_FEATURE_CRC32) /* every processor of the target has them, as on Apple silicon */
#define HAS_CRC_INSTRUCTIONS true
#else
#define HAS_CRC_INSTRUCTIONS false
#endif

/* The instructions are optional in ARMv8.0. Inline assembly enables them in the same way for GCC and Clang. */
static uint32_t crc32c_fast(uint32_t crc, const uint8_t *data, size_t size) {
    for (uint64_t word; size >= 8; data += 8, size -= 8) {
        memcpy(&word, data, 8);
        __asm__ volatile(".arch_extension crc\n\tcrc32cx %w0, %w0, %x1" : "+r"(crc) : "r"(word));
    }
    for (; size > 0; size--)
        __asm__ volatile(".arch_extension crc\n\tcrc32cb %w0, %w0, %w1" : "+r"(crc) : "r"((uint32_t)*data++));
    return crc;
}
#endif

uint32_t crc32c(uint32_t crc, const void *data, size_t size) {
    const uint8_t *at = data;
#if defined(__x86_64__)
    if (__builtin_cpu_supports("sse4.2"))
        return ~crc32c_fast(~crc, at, size);
#elif defined(__AARCH64EL__)
    if (HAS_CRC_INSTRUCTIONS)
        return ~crc32c_fast(~crc, at, size);
#endif
    for (crc = ~crc; size > 0; size--)
        crc = crc >> 8 ^ crc_of_byte[(crc ^ *at++) & 255];
    return ~crc;
}

void add_record(Buffer *records, uint64_t position, const Entry *entry, bool encrypts) {
    size_t size = entry->payload.size + (encrypts ? ENCRYPTION_OVERHEAD_BYTES : 0), whole = RECORD_HEAD_BYTES + size + (-size & 7);
    char *record = buffer_reserve(records, whole);
    memset(record, 0, whole);
    memcpy(record, "\xa5Z\xc3r", 4);
    write_number(record + 8, 4, size);
    write_number(record + 12, 4, KIND_ENTRY + entry->kind);
    write_number(record + 16, 4, position);
    write_number(record + 24, 8, entry->index);
    write_number(record + 32, 8, entry->term);
    memcpy(record + RECORD_HEAD_BYTES + (encrypts ? ENCRYPTION_SALT_BYTES : 0), entry->payload.data, entry->payload.size);
    buffer_added(records, whole);
}

void end_batch(char *records, size_t size, uint32_t seed, uint64_t position) {
    for (size_t at = 0; at < size;) {
        char *record = records + at;
        size_t payload = (size_t)read_number(record + 8, 4);
        write_number(record + 20, 4, position);
        write_number(record + 4, 4, crc32c(seed, record + 8, RECORD_HEAD_BYTES - 8 + payload));
        at += RECORD_HEAD_BYTES + payload + (-payload & 7);
    }
}
