#include "front.h"

#include <strings.h>

static const char ROLE[] = "*1\r\n$4\r\nROLE\r\n";
static const char IS_PRIMARY[] = "*3\r\n$6\r\nmaster\r\n:";

/* -- the queue of replies -------------------------------------------------------------------------------- */

static Reply *reply_at(const Front *front, uint64_t number) {
    return (Reply *)buffer_start(&front->replies.queue) + (number - front->replies.left);
}

/* Queue a placeholder for a reply. Returns false and marks the front as broken if out of memory. */
static bool expect_reply(Front *front, Reply reply) {
    bool added = buffer_append(&front->replies.queue, &reply, sizeof reply);
    front->replies.sent += added;
    front->broken = front->broken || !added;
    return added;
}

/* -- clients --------------------------------------------------------------------------------------------- */

Client *client_find(const Front *front, uint64_t id) {
    uint32_t place = (uint32_t)id;
    Client *client = place < front->clients_capacity ? front->clients[place] : NULL;
    return client != NULL && client->id == id ? client : NULL;
}

void client_has_events(Front *front, Client *client) {
    if (!client->has_events && !client->gone)
        client->has_events = buffer_append(&front->with_events, &client->id, sizeof client->id);
}

Client *client_next(const Front *front, Buffer *ids) {
    Client *client = NULL;
    for (; client == NULL && buffer_size(ids) > 0; buffer_take(ids, sizeof(uint64_t)))
        client = client_find(front, *(uint64_t *)buffer_start(ids));
    return client;
}

Client *front_next_event(Front *front) {
    Client *client = client_next(front, &front->with_events);
    if (client != NULL)
        client->has_events = false;
    return client;
}

void client_hand_off(Front *front, Client *client) {
    client->last_command = NULL; /* the Python session runs the next command */
    client->holder = client->inflight == 0 ? HANDED_OFF : LEAVING;
    if (client->holder == HANDED_OFF)
        client_has_events(front, client);
}

/* Queue the client's next reply for sending. */
static void answer(Front *front, Client *client, const char *data, size_t size) {
    client->inflight--;
    if (client->gone)
        return;
    buffer_append(&client->out, data, size);
    client_has_events(front, client);
    if (client->holder == LEAVING && client->inflight == 0)
        client->holder = HANDED_OFF;
}

/* -- commands -------------------------------------------------------------------------------------------- */

static void add_role(Front *front) {
    if (!expect_reply(front, (Reply){0}))
        return;
    buffer_append(&front->gathered, ROLE, sizeof ROLE - 1);
    front->commands_gathered = 0;
    front->bytes_gathered = 0;
    front->roles_gathered++;
}

/* Return the slot of the command's keys, or -1 if there are no keys, several slots, or too many arguments to check.
   */
static int slot_of(const CommandSpec *spec, const Slice *args, int count) {
    int last = spec->last_key < 0 ? count + spec->last_key : spec->last_key;
    int slot = -1;
    if (last >= count || last >= ARGS_SEEN)
        return -1;
    for (int place = spec->first_key; place <= last; place += spec->key_step) {
        int found = key_slot(args[place].data, args[place].size);
        if (slot >= 0 && found != slot)
            return -1;
        slot = found;
    }
    return slot;
}

/* Return the command's spec if the native path may execute it now, otherwise NULL. */
static const CommandSpec *common_command(const Front *front, const Slice *args, int count) {
    const CommandSpec *spec = table_find(&front->table, args[0].data, args[0].size);
    if (!front->serves || front->held || front->broken || spec == NULL || !(spec->flags & COMMAND_IS_COMMON))
        return NULL;
    if (spec->arity > 0 ? count != spec->arity : count < -spec->arity)
        return NULL;
    for (int place = 2; spec->flags & COMMAND_UNLESS_KEEPTTL && place < count && place < ARGS_SEEN; place++)
        if (args[place].size == 7 && strncasecmp(args[place].data, "keepttl", 7) == 0)
            return NULL;
    if (buffer_size(&front->gathered) > GATHERED_BYTES_MAX || buffer_size(&front->received) > GATHERED_BYTES_MAX)
        return NULL;
    int slot = slot_of(spec, args, count);
    return slot >= 0 && front->slots[slot / 8] >> (slot % 8) & 1 ? spec : NULL;
}

/* Queue the client's greeting if it differs from the last one. All clients share one engine connection, and the
   greeting makes the engine apply this client's ACL user and RESP version. */
static void greet(Front *front, const Client *client) {
    size_t size = buffer_size(&client->greeting);
    const char *greeting = buffer_start(&client->greeting);
    if (size == buffer_size(&front->greeting) && memcmp(greeting, buffer_start(&front->greeting), size) == 0)
        return;
    buffer_clear(&front->greeting);
    buffer_append(&front->greeting, greeting, size);
    buffer_append(&front->gathered, greeting, size);
    front->broken = front->broken || front->greeting.failed || !expect_reply(front, (Reply){.greets = true});
}

static void execute(Front *front, Client *client, const CommandSpec *spec, const Slice *args, Slice command) {
    bool reads_alone = client->inflight == 0 && spec->flags & COMMAND_READS_A_KEY;
    Reply reply = {
        .client = client,
        .key = reads_alone ? key_hash(args[spec->first_key].data, args[spec->first_key].size) : 0,
        .writes = spec->flags & COMMAND_MAY_WRITE,
        .command_size = command.size,
    };
    greet(front, client);
    reply.command_start = buffer_size(&front->gathered);
    if (!expect_reply(front, reply))
        return;
    if (reply.writes)
        front->replies.last_write = front->replies.sent;
    client->inflight++;
    client->commands++;
    client->last_command = spec;
    front->commands++;
    buffer_append(&front->gathered, command.data, command.size);
    front->commands_gathered++;
    front->bytes_gathered += command.size;
    if (front->commands_gathered >= BATCH_COMMANDS_MAX || front->bytes_gathered > BATCH_BYTES_MAX)
        add_role(front); /* adds a boundary, because a log entry can end only at one */
}

void front_take_commands(Front *front, Client *client) {
    Slice args[ARGS_SEEN];
    int count = 0;
    if (client->input.failed)
        return; /* input was dropped, so data could be mistaken for commands */
    while (client->holder == HERE && client->inflight < INFLIGHT_MAX && !client->backpressured) {
        const char *data = buffer_start(&client->input);
        size_t size = buffer_size(&client->input);
        long length = command_length(data, size, args, ARGS_SEEN, &count);
        bool too_large = (length > 0 ? (size_t)length : size) > front->command_bytes_max;
        if (length == INCOMPLETE && !too_large && !client->ended)
            return;
        const CommandSpec *spec = length > 0 && !too_large ? common_command(front, args, count) : NULL;
        if (spec == NULL) {
            client_hand_off(front, client);
            return;
        }
        execute(front, client, spec, args, (Slice){data, (size_t)length});
        if (front->broken)
            return;
        buffer_take(&client->input, (size_t)length);
    }
}

bool front_flush(Front *front, Buffer *out, int64_t now_us) {
    if (front->roles_awaited > 0 || buffer_size(&front->gathered) == 0)
        return false;
    if (front->commands_gathered > 0)
        add_role(front);
    front->roles_awaited = front->roles_gathered;
    front->roles_gathered = 0;
    front->works_since_us = now_us;
    front->batch = front->batch_gathered;
    front->batch_gathered = front->replies.sent;
    buffer_append(out, buffer_start(&front->gathered), buffer_size(&front->gathered));
    front->broken = front->broken || front->gathered.failed || out->failed;
    Buffer last_batch = front->gathered; /* kept without a copy: the next batch takes the place of the last one */
    front->gathered = front->last_batch;
    front->last_batch = last_batch;
    buffer_clear(&front->gathered);
    return true;
}

void front_ask_role(Front *front) {
    front->role_refused = false;
    if (front->serves && front->roles_awaited == 0 && buffer_size(&front->gathered) == 0)
        add_role(front);
}

/* -- replies --------------------------------------------------------------------------------------------- */

static const char *text_of(const Front *front, const Reply *reply) {
    return buffer_start(&front->received) + (reply->position - front->received_before);
}

/* Return whether the reply is the BUSY error of a running script. The command was not executed, so it shows no data.
   */
static bool shows_nothing(const Front *front, const Reply *reply) {
    static const char BUSY[] = "-BUSY ", RUNS[] = " is busy running a ";
    const char *text = text_of(front, reply);
    if (reply->size < sizeof BUSY || memcmp(text, BUSY, sizeof BUSY - 1) != 0)
        return false;
    const char *after = memchr(text + sizeof BUSY - 1, ' ', reply->size - sizeof BUSY + 1);
    return after != NULL && (size_t)(text + reply->size - after) >= sizeof RUNS &&
           memcmp(after, RUNS, sizeof RUNS - 1) == 0;
}

/* Add the client commands since the previous ROLE to `slow`. */
static void note_slow(Front *front) {
    const Replies *replies = &front->replies;
    uint64_t number = replies->stamped > front->batch ? replies->stamped : front->batch;
    for (; number < replies->answered && buffer_size(&front->slow) < SLOW_BYTES_MAX; number++) {
        const Reply *reply = reply_at(front, number);
        if (reply->client == NULL || reply->has_left)
            continue;
        uint64_t head[] = {reply->client->id, reply->command_size};
        buffer_append(&front->slow, head, sizeof head);
        buffer_append(&front->slow, buffer_start(&front->last_batch) + reply->command_start, reply->command_size);
    }
}

/* Handle the reply to ROLE, which is the newest reply. Its offset covers all earlier commands, so stamp their
   replies. */
static void on_role(Front *front, Reply *role, int64_t now_us) {
    Replies *replies = &front->replies;
    const char *text = text_of(front, role);
    size_t head = sizeof IS_PRIMARY - 1;
    bool has_offset = role->size > head && memcmp(text, IS_PRIMARY, head) == 0;
    if (now_us - front->works_since_us >= front->slow_us)
        note_slow(front);
    front->works_since_us = now_us;
    front->roles_awaited--;
    role->has_left = true;
    if (has_offset) {
        uint64_t offset = strtoull(text + head, NULL, 10); /* the reply is complete, so CRLF ends the digits */
        if (offset > front->boundary)
            front->boundary = offset;
    } else {
        front->role_refused = true;
    }
    while (replies->stamped < replies->answered) {
        Reply *reply = reply_at(front, replies->stamped);
        if (!has_offset && !reply->has_left && !shows_nothing(front, reply))
            return; /* this reply and all later ones wait for the next offset */
        reply->offset = front->boundary;
        reply->answered_us = now_us;
        replies->stamped++;
    }
}

/* Handle the reply to a greeting. After a refusal the next commands would run as another user, so mark the
   connection as broken. This should not happen, because users are never deleted from an engine
   (front/engine/users.py). */
static void on_greeted(Front *front, Reply *reply) {
    reply->has_left = true;
    front->broken = front->broken || *text_of(front, reply) == '-';
}

void front_on_replies(Front *front, int64_t now_us) {
    Replies *replies = &front->replies;
    uint64_t end = front->received_before + buffer_size(&front->received);
    uint64_t position = front->received_before;
    if (replies->answered > replies->left) {
        const Reply *last = reply_at(front, replies->answered - 1);
        position = last->position + last->size;
    }
    while (position < end) {
        if (replies->answered == replies->sent) { /* an unexpected reply: the order is lost */
            front->broken = true;
            return;
        }
        const char *text = buffer_start(&front->received) + (position - front->received_before);
        long length = reply_length(&front->scan, text, (size_t)(end - position));
        if (length == INCOMPLETE)
            return;
        Reply *reply = reply_at(front, replies->answered++);
        reply->position = position;
        reply->size = (size_t)length;
        position += (uint64_t)length;
        if (reply->greets)
            on_greeted(front, reply);
        else if (reply->client == NULL)
            on_role(front, reply, now_us);
    }
}

void front_effects(Front *front, const char *data, size_t size) {
    front->broken = !uncommitted_effects(&front->uncommitted, &front->table, data, size) || front->broken;
}

static void release_reply(Front *front, Reply *reply) {
    reply->has_left = true;
    answer(front, reply->client, text_of(front, reply), reply->size);
}

/* If the first reply in `received` is huge, move that buffer to the client and return true. Copying it would delay
   other clients for too long. */
static bool hand_over(Front *front, Reply *reply) {
    Buffer *received = &front->received, *out = &reply->client->out, rest = {0};
    if (reply->size < HUGE_BYTES || reply->client->gone || buffer_size(out) > 0)
        return false;
    if (!buffer_append(&rest, buffer_start(received) + reply->size, buffer_size(received) - reply->size))
        return false;
    buffer_free(out);
    *out = *received;
    out->end = out->begin + reply->size;
    *received = rest;
    answer(front, reply->client, "", 0);
    return true;
}

/* Release replies in order, while their offset is committed and leadership is proven by the lease or by ReadIndex.
   */
static void release_in_order(Front *front, bool leased, int64_t now_us) {
    Replies *replies = &front->replies;
    while (replies->left < replies->stamped) {
        Reply *reply = reply_at(front, replies->left);
        size_t kept = reply->size; /* bytes still in `received` */
        if (!reply->has_left) {
            if (reply->offset > front->uncommitted.committed || !(leased || replies->left < front->proven))
                return;
            if (now_us > reply->answered_us) {
                front->waited++;
                front->waited_us += (uint64_t)(now_us - reply->answered_us);
            }
            if (hand_over(front, reply))
                kept = 0;
            else
                release_reply(front, reply);
        }
        front->received_before += reply->size;
        buffer_take(&front->received, kept);
        buffer_take(&replies->queue, sizeof *reply);
        replies->left++;
    }
}

/* Release single-key reads out of order if the key has no uncommitted change and the lease is valid. Each reply is
   checked once, as soon as all effects before it have arrived. */
static void release_reads(Front *front, bool leased) {
    Replies *replies = &front->replies;
    if (replies->checked < replies->left)
        replies->checked = replies->left;
    for (; replies->checked < replies->stamped; replies->checked++) {
        Reply *reply = reply_at(front, replies->checked);
        if (reply->offset > front->uncommitted.tapped)
            return;
        if (!reply->has_left && reply->key != 0 && leased && uncommitted_is_clean(&front->uncommitted, reply->key))
            release_reply(front, reply);
    }
}

void front_release(Front *front, int64_t now_us) {
    bool leased = now_us < front->lease_until_us;
    release_in_order(front, leased, now_us);
    release_reads(front, leased);
}

void front_lose_replies(Front *front, const Client *only, Slice in_doubt, Slice try_again) {
    for (uint64_t number = front->replies.left; number < front->replies.sent; number++) {
        Reply *reply = reply_at(front, number);
        if (reply->has_left || reply->client == NULL || (only != NULL && reply->client != only))
            continue;
        Slice error = reply->writes ? in_doubt : try_again;
        reply->has_left = true;
        answer(front, reply->client, error.data, error.size);
    }
}
