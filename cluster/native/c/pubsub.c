/* Delivers published messages from a client's subscription upstream. The engine implements pub/sub, and Python keeps
   the subscriptions (cluster/front/engine/pubsub.py).

   A message goes straight to the client while C has the client and the client reads its output. Everything else goes to
   Python, and later messages wait until Python has handled it, so the order is kept. Messages also wait for the
   replies to the client's commands in flight, because one of those commands may have published them.

   A forwarder gets the messages from the primary in batches, which message_batches.c makes there. */

#include "forward.h"

enum { SHARED_BYTES_MIN = 16 << 10 };

bool pubsub_is_message(Slice reply) {
    if (!starts_with(reply, "*") && !starts_with(reply, ">"))
        return false;
    Slice rest = {reply.data + 1, reply.size - 1};
    return starts_with(rest, "3\r\n$7\r\nmessage\r\n") || starts_with(rest, "4\r\n$8\r\npmessage\r\n") ||
           starts_with(rest, "3\r\n$8\r\nsmessage\r\n");
}

/* Python limits the messages for a client that does not read. */
bool pubsub_may_send(const Client *client) { return client->holder == HERE && !client->backpressured; }

bool pubsub_awaits_replies(const Client *client) { return client->inflight > 0 && !client->blocking.waits; }

void pubsub_append(Front *front, Client *client, Slice data) {
    Buffer *last = &front->upstreams.last_messages;
    if (data.size < SHARED_BYTES_MIN || buffer_size(&client->out) > 0 || client->upstreams[UPSTREAM_SUBSCRIPTIONS] == NULL) {
        append_slice(&client->out, data);
        return;
    }
    if (!slices_are_equal(buffer_slice(last), data)) {
        buffer_free(last);
        append_slice(last, data);
    }
    buffer_free(&client->out);
    client->out = buffer_share(last);
}

void pubsub_send(Front *front, Client *client, Slice messages) {
    if (!client->gone && !client->must_close)
        pubsub_append(front, client, messages);
    client_has_events(front, client);
}

void pubsub_set_position(Upstream *upstream, Slice position) {
    buffer_clear(&upstream->position);
    append_slice(&upstream->position, position);
}

/* Send the client the messages in `reply` if that is a batch without confirmations and errors
   (cluster/front/engine/message_batches.py). Returns whether it is. */
static bool maybe_unpack(Front *front, Upstream *upstream, Slice reply) {
    Slice items[3];
    int count = 0;
    bool is_batch = command_length(reply.data, reply.size, items, 3, &count) > 0 && slice_is(items[0], BATCH_NAME);
    if (!is_batch || !(count == 2 || (count == 3 && pubsub_is_message(items[2]))))
        return false;
    pubsub_set_position(upstream, items[1]);
    if (count == 3)
        pubsub_send(front, upstream->client, items[2]);
    return true;
}

/* Send the client the messages in the complete `reply`, unless it needs Python. Returns whether it did. */
static bool maybe_send(Front *front, Upstream *upstream, Slice reply) {
    if (upstream->awaits_python || upstream->delivery == DELIVERY_PYTHON || !pubsub_may_send(upstream->client))
        return false;
    if (!pubsub_is_message(reply))
        return upstream->delivery == DELIVERY_UNPACKED && maybe_unpack(front, upstream, reply);
    pubsub_send(front, upstream->client, reply);
    return true;
}

/* Free an empty buffer that has held a large message, or each subscriber would keep the memory of one copy. */
static void free_if_empty(Buffer *buffer) {
    if (buffer_size(buffer) == 0 && buffer->capacity > 2 * SHARED_BYTES_MIN)
        buffer_free(buffer);
}

bool pubsub_deliver(Front *front, Client *client) {
    Upstream *upstream = client->upstreams[UPSTREAM_SUBSCRIPTIONS];
    if (upstream == NULL || upstream->awaits_python)
        return true;
    if (upstream->delivery == DELIVERY_COMMITTED && !batches_deliver(front, upstream))
        return false;
    if (upstream->delivery == DELIVERY_COMMITTED) /* or else the upstream has just been returned to Python */
        return true;
    Buffer *received = &upstream->lane.received;
    if (buffer_size(received) > 0 && pubsub_awaits_replies(client))
        return false;
    partial_message_continue(upstream);
    for (size_t size; (size = (size_t)reply_length(&upstream->lane.scan, buffer_start(received), buffer_size(received)));) {
        message_reads_release(front, upstream);
        if (maybe_send(front, upstream, (Slice){buffer_start(received), size})) {
            buffer_take(received, size);
        } else {
            upstream->awaits_python = true;
            upstream_pass_to_python(front, upstream, size);
        }
    }
    Stream *stream = upstream->lane.wire.stream;
    if (stream != NULL || is_router(front)) { /* so it does not lead to the node's own engine */
        partial_message_begin(front, upstream);
        free_if_empty(received);
    }
    if (stream != NULL)
        free_if_empty(&stream->received);
    if (upstream->has_ended && !upstream->reports_end) {
        upstream->reports_end = true;
        upstream_note(front, upstream);
    }
    return true;
}
