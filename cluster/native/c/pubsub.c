/* Delivers published messages from a client's subscription upstream. The engine implements pub/sub, and Python keeps
   the subscriptions (cluster/front/engine/pubsub.py).

   A message goes straight to the client while C has the client and the client reads its output. Everything else goes to
   Python, and later messages wait until Python has handled it, so the order is kept. Messages also wait for the
   replies to the client's commands in flight, because one of those commands may have published them. */

#include "forward.h"

/* Return whether a complete reply is a message, in RESP2 or RESP3. */
static bool is_message(const char *reply, size_t size) {
    Slice rest = {reply + 1, size - 1};
    return (reply[0] == '*' || reply[0] == '>') && (starts_with(rest, "3\r\n$7\r\nmessage\r\n") ||
                                                    starts_with(rest, "4\r\n$8\r\npmessage\r\n") ||
                                                    starts_with(rest, "3\r\n$8\r\nsmessage\r\n"));
}

bool pubsub_deliver(Front *front, Client *client) {
    Upstream *upstream = client->upstreams[UPSTREAM_SUBSCRIPTIONS];
    if (upstream == NULL || upstream->awaits_python)
        return true;
    Buffer *received = &upstream->lane.received;
    if (buffer_size(received) > 0 && client->inflight > 0 && !client->blocking.waits)
        return false;
    for (size_t size; (size = (size_t)reply_length(&upstream->lane.scan, buffer_start(received), buffer_size(received)));) {
        /* Python limits the messages for a client that does not read. */
        bool is_direct = client->holder == HERE && !client->backpressured && !upstream->awaits_python;
        if (is_direct && is_message(buffer_start(received), size)) {
            client_send(front, client, buffer_start(received), size);
            buffer_take(received, size);
        } else {
            upstream->awaits_python = true;
            upstream_pass_to_python(front, upstream, size);
        }
    }
    if (upstream->has_ended && !upstream->reports_end) {
        upstream->reports_end = true;
        upstream_note(front, upstream);
    }
    return true;
}
