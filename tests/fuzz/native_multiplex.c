/* The libFuzzer target for the node's side of a router's multiplexed connection, before any login.

   An input is a list of events of three bytes: a kind, a stream and a size. The events are frames from the
   other side, raw bytes, and what the node does. The node's memory must stay bounded whatever arrives. */

#include <assert.h>

#include "multiplex.h"

enum { EVENT_BYTES = 3, ACCEPTED_MAX = 64, READ_BYTES = 256 << 10 /* as in proxy.c */ };

static const char ZEROS[FRAME_PAYLOAD_BYTES_MAX + 1];
static const size_t SIZES[] = {0, 1, 11, 300, 5000, FRAME_PAYLOAD_BYTES_MAX, FRAME_PAYLOAD_BYTES_MAX + 1};

typedef struct {
    Multiplexer multiplexer;
    Buffer socket; /* what has arrived, and is not read yet */
    Buffer ready;
    Stream *streams[ACCEPTED_MAX]; /* the accepted ones; NULL at a free place */
    Buffer unsent[ACCEPTED_MAX];
} Node;

static void send_frame(Node *node, int kind, uint64_t id, size_t size) {
    char header[FRAME_HEADER_BYTES];
    write_number(header, 8, id);
    write_number(header + 8, 3, size);
    header[11] = (char)kind;
    buffer_append(&node->socket, header, sizeof header);
    buffer_append(&node->socket, ZEROS, kind == FRAME_DATA ? size : 0);
}

/* Read from the socket as the data thread does. */
static void receive(Node *node, size_t size) {
    Multiplexer *multiplexer = &node->multiplexer;
    multiplexer_receive(multiplexer);
    size = size < buffer_size(&node->socket) ? size : buffer_size(&node->socket);
    if (multiplexer_is_paused(multiplexer) || multiplexer->broken)
        return;
    buffer_append(&multiplexer->input, buffer_start(&node->socket), size);
    buffer_take(&node->socket, size);
    multiplexer_receive(multiplexer);
}

static void close_stream(Node *node, int place) {
    if (node->streams[place] != NULL)
        stream_free(node->streams[place]);
    node->streams[place] = NULL;
    buffer_free(&node->unsent[place]);
}

static void accept_stream(Node *node, int place) {
    close_stream(node, place);
    Stream *stream = node->streams[place] = multiplexer_accept(&node->multiplexer);
    if (stream != NULL) {
        stream->owner = (uint64_t)place + 1;
        stream->ready = &node->ready;
    }
}

/* Let each accepted stream queue a window of replies and get the credit for them, without anything sent. */
static void flood_replies(Node *node) {
    for (int place = 0; place < ACCEPTED_MAX; place++)
        if (node->streams[place] != NULL) {
            while (buffer_size(&node->unsent[place]) < STREAM_WINDOW_BYTES)
                buffer_append(&node->unsent[place], ZEROS, FRAME_PAYLOAD_BYTES_MAX);
            stream_write(node->streams[place], &node->unsent[place]);
            send_frame(node, FRAME_CREDIT, node->streams[place]->id,
                       STREAM_WINDOW_BYTES - node->streams[place]->credit);
        }
}

static void run_event(Node *node, const uint8_t *event) {
    int place = event[1] % ACCEPTED_MAX;
    uint64_t id = (uint64_t)(event[1] >> 7) << 32 | (event[1] == 127 ? 1 << 19 : event[1] & 127);
    size_t size = SIZES[event[2] % (event[2] < 250 ? 6 : 7)];
    Stream *stream = node->streams[place];
    Buffer read = {0};
    switch (event[0] % 16) {
    case 0:
        send_frame(node, FRAME_CLOSE, id, 0); /* so that the index is free, unless the id is an old one */
        send_frame(node, FRAME_OPEN, id, 0);
        break;
    case 1:
    case 2:
        send_frame(node, FRAME_DATA, id, size);
        break;
    case 3:
        send_frame(node, event[2] < 240 ? FRAME_CLOSE : event[2] % 6, id, size);
        break;
    case 4:
        for (uint64_t index = 1000; index < 1000 + 4 * (uint64_t)event[2]; index++) {
            send_frame(node, FRAME_CLOSE, index, 0);
            send_frame(node, FRAME_OPEN, index, 0);
            send_frame(node, FRAME_DATA, index, size / 64);
        }
        break;
    case 5:
        buffer_append(&node->socket, event + 1, event[2] < 240 ? 0 : 2);
        break;
    case 6:
    case 7:
        accept_stream(node, place);
        break;
    case 8:
        close_stream(node, place);
        break;
    case 9:
        if (stream != NULL)
            stream_read(stream, &read, size);
        buffer_free(&read);
        break;
    case 10:
        flood_replies(node);
        break;
    case 11:
        buffer_take(&node->multiplexer.out, buffer_size(&node->multiplexer.out) / (event[2] % 4 + 1));
        break;
    default:
        receive(node, event[2] < 128 ? READ_BYTES : size);
    }
}

static void check_limits(const Node *node, size_t events) {
    const Multiplexer *multiplexer = &node->multiplexer;
    size_t count = 0, unaccepted = 0, frame_bytes = FRAME_HEADER_BYTES + FRAME_PAYLOAD_BYTES_MAX;
    for (uint32_t index = 0; index < multiplexer->capacity; index++) {
        const Stream *stream = multiplexer->streams[index];
        if (stream == NULL)
            continue;
        assert(stream->multiplexer == multiplexer && (uint32_t)stream->id == index);
        assert(buffer_size(&stream->received) <= STREAM_WINDOW_BYTES);
        unaccepted += stream->owner == 0 ? NEW_STREAM_BYTES + buffer_size(&stream->received) : 0;
        count++;
    }
    assert(count == multiplexer->count && multiplexer->capacity <= ROUTER_STREAMS_MAX);
    assert(unaccepted <= buffer_limits.unaccepted_bytes_max + frame_bytes);
    assert(buffer_size(&multiplexer->input) <= READ_BYTES + frame_bytes);
    /* Each event accepts one stream at most, which may add one small frame and its CLOSE. */
    assert(buffer_size(&multiplexer->out) <= buffer_limits.unsent_bytes_max + frame_bytes +
                                                 events * (STALLED_STREAM_BYTES + 2 * FRAME_HEADER_BYTES));
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size) {
    Node node = {.multiplexer = {.accepts = true, .is_routers = true}};
    for (size_t event = 0; event < size / EVENT_BYTES && !node.multiplexer.broken; event++) {
        run_event(&node, data + event * EVENT_BYTES);
        check_limits(&node, event + 1);
    }
    multiplexer_end(&node.multiplexer);
    for (int place = 0; place < ACCEPTED_MAX; place++)
        close_stream(&node, place);
    buffer_free(&node.socket);
    buffer_free(&node.ready);
    return 0;
}
