/* Gives a client the reply to a command in flight: the engine's reply in the form that the client expects, or an error
   if the command was refused or its reply is lost. */

#include "forward.h"
#include "system.h"

static const char ABORTED[] = "-EXECABORT Transaction discarded because of: ";

static bool is_error(Slice reply, const char *code) {
    return reply.size > strlen(code) && memcmp(reply.data, code, strlen(code)) == 0;
}

/* Finish the reply's command with `text`, after the acknowledgements that the client is owed. */
static void finish(Front *front, Reply *reply, Slice text) {
    send_acknowledgements(front, reply->client, &reply->owed);
    reply->is_done = true;
    reply->client->reply_bytes -= reply->charged;
    client_answer(front, reply->client, text.data, text.size);
}

/* -- the engine's replies -------------------------------------------------------------------------------- */

/* Return the first error among the engine's replies to MULTI and the queued commands, or an empty slice. */
static Slice first_refusal(Slice skipped) {
    const char *start = memchr(skipped.data, '-', skipped.size);
    if (start == NULL)
        return (Slice){"", 0};
    const char *end = memchr(start, '\n', (size_t)(skipped.data + skipped.size - start));
    return (Slice){start, (size_t)(end + 1 - start)};
}

/* Append the header of EXEC's reply without the last `probes` elements to `out`, and return the other elements. */
static Slice without_probes(Slice text, uint32_t probes, Buffer *out) {
    long count = text.data[0] == '*' ? strtol(text.data + 1, NULL, 10) : -1;
    if (count < (long)probes)
        return text;
    const char *start = (const char *)memchr(text.data, '\n', text.size) + 1, *at = start;
    for (long i = 0; i < count - (long)probes; i++)
        at += reply_length(&(ReplyScan){0}, at, (size_t)(text.data + text.size - at));
    append_header(out, '*', (size_t)count - probes);
    return (Slice){start, (size_t)(at - start)};
}

/* Rewrite EXEC's reply: append its new beginning, if any, to `out`, and return the rest. The client got QUEUED from
   this node, so EXECABORT must name the engine's reason. */
static Slice translate_exec_reply(const Reply *reply, Slice text, Buffer *out) {
    Slice reason = is_error(text, "-BUSY ") ? text : (Slice){"", 0};
    if (is_error(text, "-EXECABORT "))
        reason = first_refusal((Slice){text.data - reply->skipped_size, reply->skipped_size});
    if (reason.size == 0)
        return reply->probes > 0 ? without_probes(text, reply->probes, out) : text;
    append_text(out, ABORTED);
    return (Slice){reason.data + 1, reason.size - 1};
}

/* Return the error that replaces the reply of a script that may have written another shard's keys, or NULL. */
static const char *stray_error(const StrayKeys *strays, const Reply *reply) {
    if (!reply->runs_script || reply->begin >= strays->last || reply->offset < strays->first)
        return NULL;
    if (strays->is_ambiguous)
        return "-INDOUBT This script, or one executed with it, attempted to access a non local key in a cluster node. "
               "Other writes were kept\r\n";
    return "-INDOUBT Script attempted to access a non local key in a cluster node. Other writes were kept\r\n";
}

/* Check the gate's rules again where a reply leaves, whichever caller has released it. */
static void check_release(const Front *front, const Lane *lane, const Reply *reply) {
    const Uncommitted *known = &front->uncommitted;
    bool is_leased = front->release_us < front->lease_until_us;
    bool shows_one_key_at_most = reply->key != 0 || reply->kind == REPLY_WATCH || reply->kind == REPLY_UNWATCH;
    INVARIANT(reply->sequence == reply->client->answered, "a client gets its replies in order");
    if (!lane->is_gated)
        return;
    INVARIANT(reply->stamp > 0, "a reply is released only after ROLE was answered");
    INVARIANT(is_leased || reply->stamp <= front->proven, "a reply is released only while leadership is proven");
    INVARIANT(reply->offset <= known->committed || (is_leased && shows_one_key_at_most && reply->offset <= known->tapped),
              "a reply shows only committed data");
}

/* Return whether a router would take the engine's reply for this node's refusal, and send the command again. Only a
   script returns such a reply. The texts are those of cluster/front/settlement/refusals.py. */
static bool is_like_refusal(Slice text) {
    static const char *const STARTS[] = {
        "-MOVED ",
        "-CLUSTERDOWN The shard has no serving primary\r",
        "-TRYAGAIN The primary lost its role before this read could be answered\r",
        "-READONLY You can't write against a read only replica.\r",
    };
    for (size_t i = 0; i < sizeof STARTS / sizeof *STARTS && is_error(text, "-"); i++)
        if (is_error(text, STARTS[i]))
            return true;
    return false;
}

Slice reply_translate(Front *front, const Lane *lane, const Reply *reply, Buffer *out) {
    Slice text = {lane_text(lane, reply->position) + reply->skipped_size, reply->size - reply->skipped_size};
    if (reply->kind == REPLY_EXEC)
        return translate_exec_reply(reply, text, out);
    if (reply->kind == REPLY_REPLICA_READ)
        return replica_read_reply(front, reply, text, out);
    /* A numbered reply is also translated for its record, when its client may have gone. */
    if (front->policy.checks_slots && is_like_refusal(text) && (reply->id.number > 0 || reply->client->is_forwarded)) {
        append_text(out, "-ERR ");
        return (Slice){text.data + 1, text.size - 1};
    }
    return text;
}

/* Append to the client's output all that precedes the unchanged part of the engine's reply, and return that part. */
static Slice begin_delivery(Front *front, const Lane *lane, Reply *reply) {
    Client *client = reply->client;
    const char *error = stray_error(&front->strays, reply);
    if (client->gone || client->must_close)
        return (Slice){"", 0};
    check_release(front, lane, reply);
    client_adapt_window(front, client, reply->size - reply->skipped_size);
    send_acknowledgements(front, client, &reply->owed);
    if (error != NULL) {
        append_text(&client->out, error);
        return (Slice){"", 0};
    }
    Slice text = reply_translate(front, lane, reply, &client->out);
    /* cluster/front/session/pipeline_writes.py explains the rule. */
    if (!is_error(text, "-LOADING The shard has no serving primary")) {
        if (reply->writes && reply->kind != REPLY_WATCH)
            client->record.last_write_us = turn_us();
    } else if (client->record.last_write_us != 0 && !client->is_forwarded) {
        append_text(&client->out, "-REFUSED");
        return (Slice){text.data + strlen("-LOADING"), text.size - strlen("-LOADING")};
    }
    return text;
}

/* Make the lane's receive buffer the client's output, because copying the huge `text` would delay other clients. The
   reply must be the first in that buffer. Returns false if the client's pending output does not fit in front of it,
   or if most of the buffer belongs to other replies. */
static bool move_buffer(Lane *lane, const Reply *reply, Slice text) {
    Buffer *received = &lane->received, *out = &reply->client->out, rest = {0};
    size_t before = (size_t)(text.data - buffer_start(received)), pending = buffer_size(out);
    if (pending > before || received->begin > text.size || buffer_size(received) - reply->size > text.size)
        return false;
    buffer_append(&rest, buffer_start(received) + reply->size, buffer_size(received) - reply->size);
    memcpy(buffer_start(received) + before - pending, buffer_start(out), pending);
    buffer_free(out);
    *out = *received;
    out->end = out->begin + before + text.size;
    out->begin += before - pending;
    out->capacity = out->end;
    out->data = reallocate(out->data, out->capacity); /* the memory budget counts no unused capacity */
    *received = rest;
    return true;
}

bool reply_deliver(Front *front, Lane *lane, Reply *reply) {
    Slice text = begin_delivery(front, lane, reply);
    bool is_moved = text.size >= buffer_limits.uncopied_reply_bytes && move_buffer(lane, reply, text);
    finish(front, reply, is_moved ? (Slice){"", 0} : text);
    return is_moved;
}

void reply_deliver_copy(Front *front, const Lane *lane, Reply *reply) {
    finish(front, reply, begin_delivery(front, lane, reply));
}

/* -- errors ---------------------------------------------------------------------------------------------- */

static const Slice OK = {"+OK\r\n", 5};

void reply_drop(Front *front, Reply *reply) {
    reply->owed = (Acknowledgements){0};
    finish(front, reply, (Slice){"", 0});
}

void reply_refuse(Front *front, Reply *reply, Slice error) {
    if (reply->kind == REPLY_EXEC) {
        send_acknowledgements(front, reply->client, &reply->owed);
        client_send(front, reply->client, ABORTED, sizeof ABORTED - 1);
        error = (Slice){error.data + 1, error.size - 1};
    }
    finish(front, reply, reply->kind == REPLY_UNWATCH ? OK : error);
}

/* Fail a command whose reply is lost. It started at or after the replication offset `begin`, if at all. A WATCH
   that `precedes_write` is in doubt too, because a definite error would mean that its transaction has not run. */
static void lose_reply(Front *front, Reply *reply, uint64_t begin, bool precedes_write, const LostReplies *lost) {
    Client *client = reply->client;
    if (reply->kind == REPLY_UNWATCH) {
        finish(front, reply, OK); /* the engine forgets watched keys with the connection */
    } else if (reply->writes && lost->undone.size > 0 && begin >= lost->undone_from) {
        finish(front, reply, lost->undone);
    } else {
        bool may_repeat = client->closes_in_doubt || client->record.last_write_us == 0;
        client->must_close |= client->is_bound ? !lost->is_refusal : lost->disconnects && may_repeat;
        bool is_in_doubt = reply->writes || (reply->kind == REPLY_WATCH && precedes_write);
        finish(front, reply, is_in_doubt ? lost->in_doubt : lost->try_again);
    }
}

static bool is_awaited(const Reply *reply, const Client *only) {
    return !reply->is_done && reply->client != NULL && (only == NULL || reply->client == only);
}

void lane_lose_replies(Front *front, Lane *lane, const Client *only, const LostReplies *lost) {
    const Replies *replies = &lane->replies;
    uint64_t last_write = 0;
    for (uint64_t number = replies->left; number < replies->queued; number++)
        if (is_awaited(reply_at(lane, number), only) && reply_at(lane, number)->writes) {
            reply_at(lane, number)->client->record.last_write_us = turn_us();
            last_write = number;
        }
    for (uint64_t number = replies->left; number < replies->queued; number++) {
        Reply *reply = reply_at(lane, number);
        if (!is_awaited(reply, only))
            continue;
        uint64_t begin = number < replies->answered ? reply->begin : lane->offset_before;
        if (lost == NULL)
            reply_drop(front, reply);
        else
            lose_reply(front, reply, number < replies->sent ? begin : UINT64_MAX, number < last_write, lost);
        if (number < replies->answered)
            lane_release_unwanted(lane, reply);
    }
}

void client_lose_replies(Front *front, Client *client, const LostReplies *lost) {
    sharding_drop_commands(front, client);
    if (client->dedicated != NULL)
        lane_abandon(front, client->dedicated, lost);
    if (client->inflight > 0)
        lane_lose_replies(front, client->lane, client, lost);
}

void reply_forget(Front *front, Reply *reply) {
    reply_executed(front, reply);
    reply_finish_in_doubt(front, reply);
    front->pending--;
    front->scripts_pending -= reply->runs_script;
}
