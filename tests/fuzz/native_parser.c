/* The libFuzzer target for the parsers in C: commands of clients, and replies of the engine.
   The format of an input is in __init__.py. */

#include "front_setup.h"

enum { SPLIT_BYTES = 4, COMMAND_BYTES_MAX = 100, STREAM_BYTES_MAX = 600 /* less than one batch */ };

typedef struct {
    Buffer executed, unread;
    Holder holder;
} Outcome;

static size_t read_size(const uint8_t *sizes, size_t number, size_t left) {
    size_t size = sizes == NULL ? left : (size_t)sizes[number % SPLIT_BYTES] + 1;
    return size < left ? size : left;
}

/* Feeds the stream to a new client. `sizes` is NULL for a single read. */
static Outcome run_client(Slice stream, const uint8_t *sizes) {
    start_front(COMMAND_BYTES_MAX, false);
    /* Reads beyond this limit wait for replies if they arrive in pieces, and no engine answers here. */
    buffer_limits.ordinary_reads_max = STREAM_BYTES_MAX;
    Client client = {.id = 1, .holder = HERE};
    for (size_t at = 0, number = 0, size; at < stream.size; at += size) {
        size = read_size(sizes, number++, stream.size - at);
        buffer_append(&client.input, stream.data + at, size);
        front_take_commands(&front, &client);
    }
    Outcome outcome = {.holder = client.holder};
    append_slice(&outcome.unread, buffer_slice(&client.input));
    if (client.inflight > 0)
        append_slice(&outcome.executed, buffer_slice(&client.lane->gathered.commands));
    client_close(&front, &client);
    stop_front();
    return outcome;
}

/* Checks that `data` starts with exactly the strict encoding of its arguments. Returns the command's length. */
static size_t check_command(const char *data, size_t size) {
    Slice args[STREAM_BYTES_MAX];
    char line[32];
    int count;
    long length = command_length(data, size, args, STREAM_BYTES_MAX, &count);
    if (length <= 0)
        return 0;
    Buffer encoded = {0};
    buffer_append(&encoded, line, (size_t)snprintf(line, sizeof line, "*%d\r\n", count));
    for (int i = 0; i < count; i++) {
        buffer_append(&encoded, line, (size_t)snprintf(line, sizeof line, "$%zu\r\n", args[i].size));
        buffer_append(&encoded, args[i].data, args[i].size);
        buffer_append(&encoded, "\r\n", 2);
    }
    assert(buffer_size(&encoded) == (size_t)length && memcmp(buffer_start(&encoded), data, (size_t)length) == 0);
    buffer_free(&encoded);
    return (size_t)length;
}

/* The core executes whole commands within the limit from the start of the stream, and leaves exactly the rest. */
static void check_client(Slice stream, const uint8_t *sizes) {
    Outcome whole = run_client(stream, NULL), split = run_client(stream, sizes);
    size_t executed = buffer_size(&split.executed);
    assert(executed == buffer_size(&whole.executed) && split.holder == whole.holder);
    assert(executed + buffer_size(&split.unread) == stream.size);
    assert(memcmp(buffer_start(&split.executed), stream.data, executed) == 0);
    assert(memcmp(buffer_start(&split.unread), stream.data + executed, stream.size - executed) == 0);
    for (size_t at = 0, length; at < executed; at += length) {
        length = check_command(stream.data + at, executed - at);
        assert(length > 0 && length <= COMMAND_BYTES_MAX);
    }
    buffer_free(&whole.executed);
    buffer_free(&whole.unread);
    buffer_free(&split.executed);
    buffer_free(&split.unread);
}

/* The runs that Python borrows are never empty, and whole commands at the start are not cut. */
static void check_runs(Slice stream) {
    start_front(COMMAND_BYTES_MAX, false);
    Client client = {.id = 1, .holder = HANDED_OFF, .announced = stream.size};
    append_slice(&client.input, stream);
    for (size_t size; client.announced > 0; client.announced -= size) {
        size_t first = check_command(buffer_start(&client.input), client.announced);
        bool needs_python = client_next_needs_python(&front, &client);
        assert(needs_python || first <= COMMAND_BYTES_MAX);
        size = client_run_size(&front, &client, stream.size, false);
        assert(size > 0 && size >= first && size <= client.announced);
        buffer_take(&client.input, size);
    }
    client_close(&front, &client);
    stop_front();
}

static void check_reply(Slice stream, const uint8_t *sizes) {
    ReplyScan whole = {0}, split = {0};
    long length = INCOMPLETE;
    for (size_t at = 0, number = 0; length == INCOMPLETE && at < stream.size;) {
        at += read_size(sizes, number++, stream.size - at);
        length = reply_length(&split, stream.data, at);
    }
    assert(length == reply_length(&whole, stream.data, stream.size));
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size) {
    if (size < SPLIT_BYTES || size > STREAM_BYTES_MAX)
        return 0;
    Slice stream = {(const char *)data + SPLIT_BYTES, size - SPLIT_BYTES};
    check_command(stream.data, stream.size); /* on libFuzzer's copy, where reading one byte too far is caught */
    check_client(stream, data);
    check_runs(stream);
    check_reply(stream, data);
    return 0;
}
