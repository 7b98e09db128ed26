#include "bytes.h"

#include <strings.h>

enum { SMALLEST_CAPACITY = 512, DIGITS_MAX = 9 };

char *buffer_make_room(Buffer *buffer, size_t size) {
    if (buffer->references != NULL) {
        Buffer own = {0};
        buffer_reserve(&own, buffer_size(buffer) + size);
        append_slice(&own, buffer_slice(buffer));
        buffer_free(buffer);
        *buffer = own;
        return own.data + own.end;
    }
    size_t held = buffer_size(buffer), capacity = buffer->capacity;
    /* Grow if more than half is in use, otherwise only compact. So each byte is moved a bounded number of times. */
    capacity = held > capacity / 2 ? capacity * 2 : capacity;
    if (capacity < SMALLEST_CAPACITY)
        capacity = SMALLEST_CAPACITY;
    if (capacity - held < size)
        capacity = 2 * capacity < held + size ? held + size : 2 * capacity;
    if (buffer->begin > 0)
        memmove(buffer->data, buffer_start(buffer), held);
    buffer->begin = 0;
    buffer->end = held;
    if (capacity > buffer->capacity) {
        buffer->data = reallocate(buffer->data, capacity); /* remaps a large block without copying */
        buffer->capacity = capacity;
    }
    return buffer->data + held;
}

void buffer_free(Buffer *buffer) {
    if (buffer->references == NULL || --*buffer->references == 0) {
        free(buffer->data);
        free(buffer->references);
    }
    memset(buffer, 0, sizeof *buffer);
}

Buffer buffer_share(Buffer *buffer) {
    if (buffer->references == NULL) {
        buffer->references = allocate_zeroed(sizeof *buffer->references);
        *buffer->references = 1;
        buffer->capacity = buffer->end;
    }
    ++*buffer->references;
    return *buffer;
}

/* -- RESP ------------------------------------------------------------------------------------------------ */

enum { NO_NUMBER = -1, HALF_A_NUMBER = -2 };

/* Parse a length line: `kind`, digits without a leading zero, CRLF. Advances `*line` to the next line. */
static inline long read_length(char kind, const char **line, const char *end) {
    const char *text = *line;
    if (end - text >= 4 && text[0] == kind && text[1] >= '0' && text[1] <= '9' && memcmp(text + 2, "\r\n", 2) == 0) {
        *line = text + 4; /* most lengths have one digit */
        return text[1] - '0';
    }
    if (*line == end || **line != kind)
        return *line == end ? HALF_A_NUMBER : NO_NUMBER;
    const char *digits = *line + 1, *at = digits;
    long value = 0;
    while (at < end && *at >= '0' && *at <= '9' && at - digits < DIGITS_MAX)
        value = value * 10 + (*at++ - '0');
    if (at < end && (at == digits || (*digits == '0' && at - digits > 1) || *at != '\r'))
        return NO_NUMBER;
    if (end - at < 2)
        return HALF_A_NUMBER;
    *line = at + 2;
    return at[1] == '\n' ? value : NO_NUMBER;
}

long command_length(const char *data, size_t size, Slice *args, int args_max, int *count) {
    const char *at = data, *end = data + size;
    long args_count = read_length('*', &at, end);
    if (args_count < 1)
        return args_count == HALF_A_NUMBER ? INCOMPLETE : NOT_RESP;
    for (long i = 0; i < args_count; i++) {
        long length = read_length('$', &at, end);
        if (length < 0)
            return length == HALF_A_NUMBER ? INCOMPLETE : NOT_RESP;
        if (end - at < length + 2)
            return INCOMPLETE;
        if (at[length] != '\r' || at[length + 1] != '\n')
            return NOT_RESP;
        if (i < args_max)
            args[i] = (Slice){at, (size_t)length};
        at += length + 2;
    }
    *count = (int)args_count;
    return at - data;
}

bool command_is_incomplete(CommandScan *scan, const char *data, size_t size) {
    const char *at = data + scan->position, *end = data + size;
    if (scan->position == 0 && (scan->args_left = read_length('*', &at, end)) < 1)
        return scan->args_left == HALF_A_NUMBER;
    for (scan->position = (size_t)(at - data); scan->args_left > 0; scan->args_left--) {
        long length = read_length('$', &at, end);
        if (length < 0 || end - at < length + 2)
            return length != NO_NUMBER;
        at += length + 2;
        if (memcmp(at - 2, "\r\n", 2) != 0)
            break;
        scan->position = (size_t)(at - data);
    }
    return false;
}

/* Parse the signed length in a reply's header line, which ends at `line`. */
static long header_length(const char *data, const char *line) {
    bool negative = data < line && *data == '-';
    long value = 0;
    for (const char *at = data + negative; at < line && *at >= '0' && *at <= '9' && value < (1L << 50); at++)
        value = value * 10 + (*at - '0');
    return negative ? -value : value;
}

long reply_length(ReplyScan *scan, const char *data, size_t size) {
    if (scan->waiting == 0)
        scan->waiting = 1;
    while (scan->waiting > 0) {
        if (scan->position >= size)
            return INCOMPLETE;
        const char *element = data + scan->position;
        const char *line = memchr(element, '\n', size - scan->position);
        if (line == NULL)
            return INCOMPLETE;
        size_t next = (size_t)(line + 1 - data);
        if (*element == '$' || *element == '=' || *element == '!') {
            long length = header_length(element + 1, line);
            if (length >= 0 && size - next < (size_t)length + 2)
                return INCOMPLETE;
            next += length >= 0 ? (size_t)length + 2 : 0;
        } else if (*element == '*' || *element == '~' || *element == '>' || *element == '%') {
            long length = header_length(element + 1, line), each = *element == '%' ? 2 : 1;
            scan->waiting += length > 0 ? (uint64_t)(length * each) : 0;
        }
        scan->position = next;
        scan->waiting--;
    }
    long length = (long)scan->position;
    *scan = (ReplyScan){0};
    return length;
}

/* -- slots ----------------------------------------------------------------------------------------------- */

/* Extend a CRC16/XMODEM by one byte. The polynomial, x^16 + x^12 + x^5 + 1, has so few terms that no table is
   needed. */
static uint16_t crc16(uint16_t crc, uint8_t byte) {
    unsigned quotient = crc >> 8 ^ byte;
    quotient ^= quotient >> 4;
    return (uint16_t)((unsigned)crc << 8 ^ quotient << 12 ^ quotient << 5 ^ quotient);
}

int key_slot(const char *key, size_t size) {
    const char *opening = size > 0 ? memchr(key, '{', size) : NULL;
    if (opening != NULL) {
        const char *closing = memchr(opening + 1, '}', (size_t)(key + size - opening - 1));
        if (closing != NULL && closing > opening + 1) {
            key = opening + 1;
            size = (size_t)(closing - key);
        }
    }
    uint16_t crc = 0;
    for (size_t i = 0; i < size; i++)
        crc = crc16(crc, (uint8_t)key[i]);
    return crc & 16383;
}

/* -- arguments ------------------------------------------------------------------------------------------- */

bool slice_is(Slice text, const char *word) {
    return text.size == strlen(word) && strncasecmp(text.data, word, text.size) == 0;
}

int64_t slice_number(Slice text) {
    int64_t value = 0;
    if (text.size == 0 || text.size > 18 || (text.size > 1 && text.data[0] == '0'))
        return -1;
    for (size_t i = 0; i < text.size; i++) {
        if (text.data[i] < '0' || text.data[i] > '9')
            return -1;
        value = value * 10 + (text.data[i] - '0');
    }
    return value;
}

void append_slice(Buffer *buffer, Slice text) { buffer_append(buffer, text.data, text.size); }

void append_text(Buffer *buffer, const char *text) { buffer_append(buffer, text, strlen(text)); }

void append_header(Buffer *buffer, char kind, size_t length) {
    char line[24], *end = line + sizeof line, *at = end - 2;
    memcpy(at, "\r\n", 2);
    do
        *--at = (char)('0' + length % 10);
    while ((length /= 10) > 0);
    *--at = kind;
    buffer_append(buffer, at, (size_t)(end - at));
}

void append_bulk(Buffer *buffer, Slice text) {
    append_header(buffer, '$', text.size);
    append_slice(buffer, text);
    append_text(buffer, "\r\n");
}

void append_bulk_number(Buffer *buffer, uint64_t number) {
    char digits[20], *start = digits + sizeof digits;
    do
        *--start = (char)('0' + number % 10);
    while ((number /= 10) > 0);
    append_bulk(buffer, (Slice){start, (size_t)(digits + sizeof digits - start)});
}
