/* An engine for native_front.c. It stores no data, but records how each command was executed, and checks it.

   A checked command has a *ticket*, an argument such as `#17`, and its reply is that number. So a reply proves which
   command it answers, and the ticket's record says what must be committed before a client may see it. */

#pragma once

#include "front_setup.h"

enum { TICKETS_MAX = 1024, KEYS = 3, CLIENTS = 3, NO_CLIENT = CLIENTS, CONNECTIONS_MAX = 16, WORDS_MAX = 32 };

typedef struct {
    /* Set by the client: */
    int client; /* NO_CLIENT once it has disconnected */
    int user, key;
    bool writes, is_queued; /* `is_queued`: between MULTI and EXEC */
    int watch;              /* the first WATCH that guards its transaction; 0 if there is none */
    bool is_refused;        /* the client got an error which means that the command is never executed */
    /* Set by the engine: */
    bool is_executed, wrote_foreign_key;
    uint64_t begin; /* the offset before its effects */
    uint64_t shows; /* the offset of the newest change that the reply reveals */
    int64_t executed_us;
} Ticket;

/* The engine's side of a lane, or the leader's side of an upstream. */
typedef struct {
    uint64_t lane; /* 0 if unused */
    bool is_dedicated;
    Upstream *upstream; /* NULL for a lane */
    Buffer input, out;
    int user, watch;
    bool in_transaction, is_aborted, is_blocked;
    Buffer queued;
} Connection;

static struct {
    Ticket tickets[TICKETS_MAX]; /* ticket 0 stands for commands without one */
    int tickets_count, last_executed[CLIENTS + 1];
    Connection connections[CONNECTIONS_MAX];
    Buffer effects; /* not yet passed to the front */
    uint64_t offset, changed[KEYS];
    int elements; /* that BLPOP can pop */
    bool is_busy, breaks_watch, scripts_stray, scripts_fail, is_replica;
    int64_t now_us;
} engine;

static const char *const KEY_NAMES[KEYS] = {"{a}0", "{a}1", "{b}2"};
static const char BUSY[] = "-BUSY Valkey is busy running a script.\r\n";

static void append_number(Buffer *out, const char *format, long number) {
    char text[80];
    buffer_append(out, text, (size_t)snprintf(text, sizeof text, format, number));
}

static void add_effect(const char *key) {
    size_t before = buffer_size(&engine.effects);
    append_text(&engine.effects, "*3\r\n$3\r\nSET\r\n");
    append_bulk(&engine.effects, (Slice){key, strlen(key)});
    append_bulk(&engine.effects, TEXT("v"));
    engine.offset += buffer_size(&engine.effects) - before;
}

/* Return the number in the argument that starts with `mark`, or 0. */
static int marked_number(const Slice *args, int count, const char *mark) {
    for (int i = 1; i < count && i < WORDS_MAX; i++)
        if (args[i].size > strlen(mark) && memcmp(args[i].data, mark, strlen(mark)) == 0)
            return atoi(args[i].data + strlen(mark)); /* CRLF ends the digits */
    return 0;
}

static void execute_ticket(Connection *connection, int number, bool is_script) {
    Ticket *ticket = &engine.tickets[number];
    assert(!ticket->is_executed && "a command is executed at most once");
    assert(!(ticket->is_refused && ticket->writes) && "a refused write is never executed");
    assert(!(engine.is_replica && ticket->writes) && "a replica executes no write");
    assert(ticket->key < KEYS && "a key of another shard is not served");
    assert(ticket->user == connection->user && "a command runs as its client's user");
    /* A read can be refused after it was sent. It changes nothing, and its client never gets its result. */
    int client = ticket->is_refused ? NO_CLIENT : ticket->client;
    assert((client == NO_CLIENT || number > engine.last_executed[client]) && "commands run in order");
    assert((!ticket->is_queued || connection->in_transaction) && "a queued command runs in a transaction");
    assert((!ticket->is_queued || ticket->watch == connection->watch) && "exactly the client's WATCH guards it");
    engine.last_executed[client] = number;
    ticket->is_executed = true;
    ticket->begin = engine.offset;
    ticket->executed_us = engine.now_us;
    if ((ticket->wrote_foreign_key = is_script && engine.scripts_stray && connection->upstream == NULL))
        add_effect(FOREIGN_KEY);
    if (ticket->writes) {
        add_effect(KEY_NAMES[ticket->key]);
        engine.changed[ticket->key] = engine.offset;
    }
    ticket->shows = engine.changed[ticket->key];
    bool fails = is_script && engine.scripts_fail && connection->upstream == NULL;
    append_number(&connection->out, fails ? "-SCRIPT %ld " ENGINE_DIGEST "\r\n" : ":%ld\r\n", number);
}

/* Execute a data command. Returns false, and changes nothing, if it blocks. */
static bool execute_data(Connection *connection, const Slice *args, int count) {
    int ticket = marked_number(args, count, "#");
    bool pops = ticket > 0 && slice_is(args[0], "blpop");
    assert((!pops || connection->in_transaction || connection->is_dedicated) && "a shared lane never blocks");
    bool is_foreign = connection->upstream != NULL && engine.tickets[ticket].key == KEYS;
    if (is_foreign || (engine.is_replica && slice_is(args[0], "evalsha"))) {
        append_text(&connection->out, "-REFUSED\r\n"); /* the front leaves these checks to the leader or the engine */
    } else if (pops && engine.elements == 0 && !connection->in_transaction) {
        return false;
    } else if (pops && engine.elements == 0) {
        append_text(&connection->out, "*-1\r\n");
    } else if (ticket > 0) {
        engine.elements -= pops;
        execute_ticket(connection, ticket, slice_is(args[0], "evalsha"));
    } else {
        append_text(&connection->out, "*2\r\n$2\r\n17\r\n*0\r\n");
    }
    return true;
}

static void execute_transaction(Connection *connection) {
    Slice args[WORDS_MAX], rest = buffer_slice(&connection->queued);
    int count, commands = 0;
    for (size_t at = 0; at < rest.size; commands++)
        at += (size_t)command_length(rest.data + at, rest.size - at, args, WORDS_MAX, &count);
    if (connection->is_aborted || engine.is_busy) {
        append_text(&connection->out, "-EXECABORT Transaction discarded because of previous errors.\r\n");
    } else if (connection->watch != 0 && engine.breaks_watch) {
        append_text(&connection->out, "*-1\r\n");
    } else {
        append_header(&connection->out, '*', (size_t)commands);
        for (size_t at = 0; at < rest.size;) {
            at += (size_t)command_length(rest.data + at, rest.size - at, args, WORDS_MAX, &count);
            execute_data(connection, args, count);
        }
    }
    buffer_clear(&connection->queued);
    connection->in_transaction = connection->is_aborted = false;
    connection->watch = 0;
}

/* Execute the connection's next command. Returns false if there is none, or it blocks. */
static bool execute_next(Connection *connection) {
    Slice args[WORDS_MAX], input = buffer_slice(&connection->input);
    int count;
    if (input.size == 0)
        return false;
    long size = command_length(input.data, input.size, args, WORDS_MAX, &count);
    assert(size > 0 && "the engine gets only whole, valid commands");
    if (slice_is(args[0], "exec")) {
        assert(connection->in_transaction);
        execute_transaction(connection);
    } else if (slice_is(args[0], "multi") || slice_is(args[0], "watch") || slice_is(args[0], "unwatch")) {
        assert(!connection->in_transaction);
        assert((connection->is_dedicated || !slice_is(args[0], "watch")) && "a shared lane never watches");
        connection->in_transaction = slice_is(args[0], "multi");
        if (slice_is(args[0], "unwatch") || connection->watch == 0)
            connection->watch = marked_number(args, count, "{a}watch");
        append_text(&connection->out, "+OK\r\n");
    } else if (slice_is(args[0], "client")) {
        append_text(&connection->out, ":7\r\n");
    } else if (engine.is_busy && !connection->is_blocked) {
        connection->is_aborted = connection->in_transaction;
        append_text(&connection->out, BUSY);
    } else if (connection->in_transaction) {
        assert(!slice_is(args[0], "role"));
        buffer_append(&connection->queued, input.data, (size_t)size);
        append_text(&connection->out, "+QUEUED\r\n");
    } else if (slice_is(args[0], "role")) {
        append_number(&connection->out, "*3\r\n$6\r\nmaster\r\n:%ld\r\n*0\r\n", (long)engine.offset);
    } else if (slice_is(args[0], "auth")) {
        connection->user = marked_number(args, count, "user");
        append_text(&connection->out, "+OK\r\n");
    } else if ((connection->is_blocked = !execute_data(connection, args, count))) {
        return false;
    }
    buffer_take(&connection->input, (size_t)size);
    return true;
}

/* End the connection's blocking command with `reply` instead of an element. */
static void unblock(Connection *connection, const char *reply) {
    Slice input = buffer_slice(&connection->input);
    int count;
    buffer_take(&connection->input, (size_t)command_length(input.data, input.size, NULL, 0, &count));
    append_text(&connection->out, reply);
    connection->is_blocked = false;
}

static Connection *find_connection(uint64_t lane) {
    for (int i = 0; i < CONNECTIONS_MAX; i++)
        if (engine.connections[i].lane == lane)
            return &engine.connections[i];
    return NULL;
}

static void close_connection(Connection *connection) {
    buffer_free(&connection->input);
    buffer_free(&connection->out);
    buffer_free(&connection->queued);
    *connection = (Connection){0};
}
