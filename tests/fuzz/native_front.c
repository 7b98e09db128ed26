/* The libFuzzer target for the whole C front: clients, lanes, the engine's replies and effects, the gate, and the
   upstreams of followers and subscribers.

   An input is a sequence of events, each one byte and its parameters. This file plays the clients and Python's part,
   and fake_engine.h plays the engine. Besides the sanitizers' checks, these rules must hold:

   * Each client gets exactly one reply to each command, in order, or Python gets the command back unchanged.
   * A reply shows only committed data, and is sent only while leadership is proven.
   * A write that got a definite error is never executed.
   * A subscriber gets every message once and in order, from C or through Python.
   * Once all faults have ended, every command is answered and the front's totals return to zero. */

#include "fake_engine.h"

enum { COMMAND_BYTES_MAX = 300, SENT_MAX = 1024, INPUT_BYTES_MAX = 600, USERS = 3 };

#define FAREWELL "-FAREWELL" /* the start of a former leader's special replies */

typedef enum { SENT_DATA, SENT_MULTI, SENT_QUEUED, SENT_EXEC, SENT_OTHER } SentKind;

typedef struct {
    SentKind kind;
    int ticket;
    size_t start; /* in the peer's `stream` */
} Sent;

/* The far end of a client connection. Its state is reset whenever Python takes the client over. */
typedef struct {
    Client *client;
    Buffer stream;    /* all commands */
    size_t delivered; /* how much of `stream` the front has received */
    Sent sent[SENT_MAX];
    int sent_count, answered;
    int user, watch;
    bool in_transaction;
    Buffer messages; /* published, and not yet received by the front */
    int published, messages_seen;
} Peer;

static Peer peers[CLIENTS];
static Client *table[CLIENTS], clients[INPUT_BYTES_MAX + CLIENTS]; /* closed ones stay, as replies may point to them */
static int clients_count, watches_count;
static int64_t proven_us; /* a ReadIndex round has confirmed leadership for what the engine did until then */
static uint64_t undone_from; /* when all lanes are lost, the effects from this offset on are discarded */
static Slice program;

static int next_byte(void) {
    if (program.size == 0)
        return 0;
    program.size--;
    return (uint8_t)*program.data++;
}

/* Return a size up to `all`, and often exactly that. */
static size_t next_size(size_t all) {
    size_t size = (size_t)next_byte();
    return size >= 128 || size > all ? all : size;
}

/* -- what clients send ----------------------------------------------------------------------------------- */

/* Add a command, given as words that are separated by single spaces, to the peer's stream. */
static void send_command(Peer *peer, SentKind kind, int ticket, const char *text) {
    size_t count = 1;
    for (const char *at = text; *at != 0; at++)
        count += *at == ' ';
    kind = peer->in_transaction && kind == SENT_DATA ? SENT_QUEUED : kind;
    peer->sent[peer->sent_count++] = (Sent){kind, ticket, buffer_size(&peer->stream)};
    append_header(&peer->stream, '*', count);
    for (; count > 0; count--, text += strcspn(text, " ") + 1)
        append_bulk(&peer->stream, (Slice){text, strcspn(text, " ")});
}

static void send_with_ticket(Peer *peer, const char *name, bool writes, int choice) {
    char text[120];
    int number = ++engine.tickets_count, key = choice == 15 ? KEYS : choice % KEYS;
    engine.tickets[number] = (Ticket){.client = (int)(peer - peers), .user = peer->user, .key = key, .writes = writes,
                                      .is_queued = peer->in_transaction, .watch = peer->watch};
    snprintf(text, sizeof text, "%s %s #%d", name, key < KEYS ? KEY_NAMES[key] : FOREIGN_KEY, number);
    send_command(peer, SENT_DATA, number, text);
}

/* Send a command that the front must parse and rewrite, with arbitrary arguments. */
static void send_arbitrary(Peer *peer) {
    static const char *const NAMES[] = {"del",      "xread",   "xreadgroup", "spop",   "hdel",   "keys",
                                        "hpersist", "hexpire", "sort",       "object", "evalsha"};
    static const char *const WORDS[] = {"{a}", "{b}", "0", "1", "2", "-1", "", "999999999999999999", "1345678901234517",
                                        "streams", "group", "count", "block", "noack", ">", "$", "fields", "store", "by",
                                        "encoding", SCRIPT_DIGEST};
    char text[600];
    strcpy(text, NAMES[(size_t)next_byte() % (sizeof NAMES / sizeof *NAMES)]);
    for (int count = next_byte() % 12; count > 0; count--)
        strcat(strcat(text, " "), WORDS[(size_t)next_byte() % (sizeof WORDS / sizeof *WORDS)]);
    send_command(peer, SENT_DATA, 0, text);
}

static void send_next(Peer *peer, int choice) {
    char text[40];
    switch (choice % 16) {
    case 0 ... 2:
        return send_with_ticket(peer, "GET", false, choice / 16);
    case 3 ... 5:
        return send_with_ticket(peer, "SET", true, choice / 16);
    case 6 ... 7:
        return send_with_ticket(peer, "BLPOP", true, choice / 16);
    case 8:
        return send_with_ticket(peer, "EVALSHA " SCRIPT_DIGEST " 1", true, choice / 16);
    case 9 ... 11:
        send_command(peer, peer->in_transaction ? SENT_EXEC : SENT_MULTI, 0, peer->in_transaction ? "EXEC" : "MULTI");
        peer->watch = peer->in_transaction ? 0 : peer->watch;
        peer->in_transaction = !peer->in_transaction;
        return;
    case 12:
        snprintf(text, sizeof text, "WATCH {a}watch%d", ++watches_count);
        peer->watch = peer->watch != 0 ? peer->watch : watches_count;
        return send_command(peer, SENT_OTHER, 0, text);
    case 13:
        peer->watch = 0;
        return send_command(peer, SENT_OTHER, 0, "UNWATCH");
    case 14:
        return send_arbitrary(peer);
    default:
        return send_command(peer, SENT_OTHER, 0, "PING");
    }
}

static void deliver_input(Peer *peer, size_t size) {
    buffer_append(&peer->client->input, buffer_start(&peer->stream) + peer->delivered, size);
    peer->client->order.input_end += (int64_t)size;
    peer->delivered += size;
    front_take_commands(&front, peer->client);
}

/* -- what clients receive -------------------------------------------------------------------------------- */

static bool has_prefix(Slice text, const char *prefix) {
    return text.size >= strlen(prefix) && memcmp(text.data, prefix, strlen(prefix)) == 0;
}

static void check_result(int number, Slice reply) {
    Ticket *ticket = &engine.tickets[number];
    if (number == 0 || has_prefix(reply, "-INDOUBT"))
        return;
    if (has_prefix(reply, "-UNDONE")) {
        assert((!ticket->is_executed || ticket->begin >= undone_from) && "only an undone write is reported as such");
        return;
    }
    bool is_failed_script = has_prefix(reply, "-SCRIPT ");
    if (!is_failed_script && reply.data[0] != ':') {
        assert(!(ticket->is_executed && ticket->writes) && "an executed write gets no definite error");
        ticket->is_refused = true;
        return;
    }
    assert(atoi(reply.data + (is_failed_script ? strlen("-SCRIPT ") : 1)) == number && "replies are in order");
    assert(!is_failed_script || memcmp(reply.data + reply.size - 2 - DIGEST_BYTES, SCRIPT_DIGEST, DIGEST_BYTES) == 0);
    assert(!ticket->wrote_foreign_key && "a script that wrote another shard's key is not acknowledged");
    if (front.route != ROUTE_PRIMARY)
        return;
    assert(ticket->shows <= front.uncommitted.committed && "a reply shows only committed data");
    assert((engine.now_us < front.lease_until_us || ticket->executed_us <= proven_us) && "leadership is proven");
}

/* Check the reply to the EXEC that is number `exec` among the peer's commands. */
static void check_transaction(const Peer *peer, int exec, Slice reply) {
    int first = exec;
    while (peer->sent[first - 1].kind != SENT_MULTI)
        first--;
    bool has_results = reply.data[0] == '*' && reply.data[1] != '-';
    assert(!has_results || atoi(reply.data + 1) == exec - first);
    const char *at = (const char *)memchr(reply.data, '\n', reply.size) + 1, *end = reply.data + reply.size;
    for (int i = first; i < exec; i++) {
        Slice element = {at, (size_t)reply_length(&(ReplyScan){0}, at, (size_t)(end - at))};
        check_result(peer->sent[i].ticket, has_results ? element : reply);
        at += element.size;
    }
}

static void check_message(Peer *peer, Slice message) {
    const char *number = (const char *)memchr(message.data, ':', message.size) + 1;
    assert(atoi(number) == ++peer->messages_seen && "messages arrive once and in order");
}

static void check_output(Peer *peer) {
    Buffer *out = &peer->client->out;
    while (buffer_size(out) > 0) {
        Slice reply = {buffer_start(out), (size_t)reply_length(&(ReplyScan){0}, buffer_start(out), buffer_size(out))};
        if (reply.data[0] == '>') {
            check_message(peer, reply);
            buffer_take(out, reply.size);
            continue;
        }
        assert(reply.size > 0 && peer->answered < peer->sent_count && "each reply is whole and answers a command");
        const Sent *sent = &peer->sent[peer->answered];
        assert(sent->kind != SENT_MULTI || has_prefix(reply, "+OK"));
        assert((sent->kind == SENT_QUEUED) == has_prefix(reply, "+QUEUED"));
        if (sent->kind == SENT_DATA)
            check_result(sent->ticket, reply);
        else if (sent->kind == SENT_EXEC)
            check_transaction(peer, peer->answered, reply);
        peer->answered++;
        buffer_take(out, reply.size);
    }
}

/* -- Python's part --------------------------------------------------------------------------------------- */

static const LostReplies LOST = {.in_doubt = TEXT("-INDOUBT\r\n"), .try_again = TEXT("-TRYAGAIN\r\n")};

static const uint64_t IS_UPSTREAM = (uint64_t)1 << 63; /* in the id of a connection */

/* Return the connection on which the client may block or watch, or NULL. */
static Connection *own_connection(const Client *client) {
    if (client->upstreams[UPSTREAM_COMMANDS] != NULL)
        return find_connection(IS_UPSTREAM | client->id);
    return client->dedicated != NULL ? find_connection(client->dedicated->id) : NULL;
}

static void connect_to_leader(Client *client, int user) {
    Upstream *upstream = upstream_open(client, UPSTREAM_COMMANDS, front.upstreams.leader);
    *find_connection(0) = (Connection){IS_UPSTREAM | client->id, true, upstream, .user = user};
    client->forwards = true;
}

static void disconnect_from_leader(Client *client) {
    if (client->upstreams[UPSTREAM_COMMANDS] != NULL) {
        close_connection(own_connection(client));
        upstream_close(&front, client->upstreams[UPSTREAM_COMMANDS], &LOST);
    }
}

/* Send the subscriber what C has left to Python. */
static void take_messages(Peer *peer) {
    Upstream *upstream = peer->client->upstreams[UPSTREAM_SUBSCRIPTIONS];
    append_slice(&peer->client->out, buffer_slice(&upstream->for_python));
    buffer_clear(&upstream->for_python);
    upstream->awaits_python = false;
    client_has_events(&front, peer->client);
}

/* Forget the peer's commands, log it in as `user`, and give its client to the front. */
static void restart_stream(Peer *peer, int user) {
    Client *client = peer->client;
    if (client->dedicated != NULL && (is_watching(client) || user != peer->user))
        lane_close(&front, client->dedicated, NULL);
    disconnect_from_leader(client);
    if (front.route == ROUTE_LEADER)
        connect_to_leader(client, user);
    transaction_clear(client);
    buffer_clear(&client->input);
    buffer_clear(&client->greeting);
    if (user != 0)
        append_number(&client->greeting, "*2\r\n$4\r\nAUTH\r\n$5\r\nuser%ld\r\n", user);
    client->shared_lane = 0;
    client->holder = HERE;
    order_exempt(&front, client, RELEASE_DONE);
    buffer_clear(&peer->stream);
    peer->delivered = 0;
    peer->sent_count = peer->answered = peer->watch = 0;
    peer->in_transaction = false;
    peer->user = user;
}

static void connect_peer(Peer *peer) {
    size_t place = (size_t)(peer - peers);
    Client *client = peer->client = table[place] = &clients[clients_count++];
    *client = (Client){.id = (uint64_t)clients_count << 32 | place, .readonly = true};
    engine.last_executed[place] = 0;
    peer->published = peer->messages_seen = 0;
    upstream_open(client, UPSTREAM_SUBSCRIPTIONS, 0);
    restart_stream(peer, (int)place % 2);
}

static void disconnect_peer(Peer *peer) {
    for (int number = 1; number <= engine.tickets_count; number++)
        if (engine.tickets[number].client == peer - peers)
            engine.tickets[number].client = NO_CLIENT;
    disconnect_from_leader(peer->client);
    upstream_close(&front, peer->client->upstreams[UPSTREAM_SUBSCRIPTIONS], NULL);
    client_close(&front, peer->client);
    buffer_free(&peer->stream);
    buffer_free(&peer->messages);
}

/* Check that Python gets exactly the unanswered commands, and then drop them as if it had refused them. */
static void take_over(Peer *peer, int user) {
    const Buffer *input = &peer->client->input;
    size_t start = peer->answered < peer->sent_count ? peer->sent[peer->answered].start : peer->delivered;
    assert(peer->client->inflight == 0 && buffer_size(input) == peer->delivered - start);
    assert(memcmp(buffer_start(input), buffer_start(&peer->stream) + start, buffer_size(input)) == 0);
    for (int i = peer->answered; i < peer->sent_count; i++)
        check_result(peer->sent[i].ticket, TEXT("-ERR\r\n"));
    restart_stream(peer, user);
}

static void free_closed_lanes(void) {
    for (Lane *lane; (lane = front_next_closed(&front)) != NULL; lane_free(lane))
        if (find_connection(lane->id) != NULL)
            close_connection(find_connection(lane->id));
}

static void connect_lanes(void) {
    for (Lane *lane; front_wants_lane(&front) && (lane = lane_next(&front, &front.wanted)) != NULL;) {
        *find_connection(0) = (Connection){.lane = lane->id, .is_dedicated = lane->is_dedicated};
        lane_connected(&front, lane);
    }
}

/* Close all lanes and connections to the leader, and continue with the given route. */
static void lose_lanes(Route route) {
    LostReplies lost = LOST;
    lost.undone = TEXT("-UNDONE\r\n");
    lost.undone_from = undone_from = front.uncommitted.tapped;
    front_close_lanes(&front, &lost);
    for (int i = 0; i < CLIENTS; i++) {
        disconnect_from_leader(peers[i].client);
        check_output(&peers[i]);
    }
    front.route = route;
    for (int i = 0; i < CLIENTS && route == ROUTE_LEADER; i++)
        connect_to_leader(peers[i].client, peers[i].user);
    engine.is_replica = route == ROUTE_REPLICA;
}

/* Do what the data thread does at the end of a turn. */
static void turn(void) {
    for (Upstream *upstream; (upstream = upstream_next(&front, &front.upstreams.noted)) != NULL;) {
        upstream->is_noted = false;
        if (upstream->reports_end)
            disconnect_from_leader(upstream->client);
    }
    front_release(&front, engine.now_us);
    order_advance(&front);
    for (Client *client; (client = front_next_event(&front)) != NULL;)
        front_take_commands(&front, client);
    for (int i = 0; i < CLIENTS; i++)
        check_output(&peers[i]);
    free_closed_lanes();
    for (Lane *lane; (lane = front_flush(&front, engine.now_us)) != NULL; buffer_clear(&lane->out))
        append_slice(&find_connection(lane->id)->input, buffer_slice(&lane->out));
    for (Upstream *upstream; (upstream = upstream_next(&front, &front.upstreams.to_flush)) != NULL;) {
        append_slice(&own_connection(upstream->client)->input, buffer_slice(&upstream->lane.out));
        buffer_clear(&upstream->lane.out);
        upstream->lane.must_flush = false;
    }
    assert(!front.broken && buffer_size(&front.failed) == 0 && "a correct engine breaks no lane");
    buffer_clear(&front.slow);
}

/* -- events ---------------------------------------------------------------------------------------------- */

static void deliver_replies(Connection *connection, size_t size) {
    Lane *lane = connection->upstream != NULL ? &connection->upstream->lane : lane_find(&front, connection->lane);
    if (lane == NULL)
        return;
    buffer_append(&lane->received, buffer_start(&connection->out), size);
    buffer_take(&connection->out, size);
    if (connection->upstream != NULL)
        upstream_on_data(&front, connection->upstream);
    else
        lane_on_replies(&front, lane, engine.now_us);
}

static void deliver_messages(Peer *peer, size_t size) {
    Upstream *upstream = peer->client->upstreams[UPSTREAM_SUBSCRIPTIONS];
    buffer_append(&upstream->lane.received, buffer_start(&peer->messages), size);
    buffer_take(&peer->messages, size);
    upstream_on_data(&front, upstream);
}

/* Send the subscriber a numbered message, or a confirmation, which only Python may handle. */
static void publish(Peer *peer, bool is_message) {
    append_text(&peer->messages, is_message ? ">3\r\n$7\r\nmessage\r\n" : ">3\r\n$9\r\nsubscribe\r\n");
    append_number(&peer->messages, "$1\r\nc\r\n:%ld\r\n", ++peer->published);
    deliver_messages(peer, next_size(buffer_size(&peer->messages)));
}

static void deliver_effects(size_t size) {
    front_effects(&front, buffer_start(&engine.effects), size);
    buffer_take(&engine.effects, size);
}

/* Let the engine execute and answer everything, without a commit. */
static void run_engine(void) {
    connect_lanes();
    for (Connection *each = engine.connections; each < engine.connections + CONNECTIONS_MAX; each++) {
        while (execute_next(each))
            continue;
        if (buffer_size(&each->out) > 0)
            deliver_replies(each, buffer_size(&each->out));
    }
    deliver_effects(buffer_size(&engine.effects));
}

static void commit_all(void) {
    front.uncommitted.committed = front.uncommitted.tapped;
    front.lease_until_us = engine.now_us + 20000;
}

static void change_flag(int choice) {
    bool *flags[] = {&engine.is_busy,           &engine.breaks_watch,        &engine.scripts_stray,
                     &engine.scripts_fail,      &front.policy.holds_commands, &front.policy.holds_scripts,
                     &front.policy.may_be_busy, &front.policy.has_memory_limit};
    *flags[choice % 8] ^= true;
}

/* Interrupt the client's blocking command, as the node does before a failover. */
static void interrupt(Client *client) {
    if (!is_blocked(client) || !own_connection(client)->is_blocked)
        return;
    client->blocking.is_interrupted = true;
    unblock(own_connection(client), front.route == ROUTE_LEADER ? FAREWELL " returned\r\n" : "-UNBLOCKED\r\n");
}

static void on_rare_event(Peer *peer, int choice) {
    Client *client = peer->client;
    switch (choice % 14) {
    case 0:
        return lose_lanes(choice < 128 ? ROUTE_PRIMARY : choice < 160 ? ROUTE_REPLICA : ROUTE_LEADER);
    case 1:
        if (client->dedicated != NULL)
            lane_close(&front, client->dedicated, &LOST);
        return disconnect_from_leader(client);
    case 2:
        blocking_on_hangup(&front, client);
        disconnect_peer(peer);
        return connect_peer(peer);
    case 3:
        client_lose_replies(&front, client, &LOST);
        check_output(peer);
        disconnect_peer(peer);
        return connect_peer(peer);
    case 4:
        front_refuse_sent_reads(&front, TEXT(BUSY), engine.now_us);
        return front_refuse_gathered(&front, TEXT(BUSY));
    case 5:
        return front_retry_role(&front);
    case 6:
        return front_ask_role(&front);
    case 7:
        return front_close_idle_lanes(&front, 0);
    case 8:
        return interrupt(client);
    case 9:
        client->backpressured ^= true;
        return client_has_events(&front, client);
    case 10:
        front.lease_until_us = 0;
        return;
    case 11:
        return publish(peer, choice >= 64);
    case 12:
        return take_messages(peer);
    default:
        front.proven = front.stamps;
        proven_us = engine.now_us;
    }
}

static void on_event(int event) {
    Peer *peer = &peers[event / 16 % CLIENTS];
    Connection *connection = &engine.connections[event / 16 % 8];
    switch (event % 16) {
    case 0 ... 2:
        send_next(peer, next_byte());
        return deliver_input(peer, buffer_size(&peer->stream) - peer->delivered);
    case 3:
        return send_next(peer, next_byte());
    case 4:
        return deliver_input(peer, next_size(buffer_size(&peer->stream) - peer->delivered));
    case 5:
        execute_next(connection);
        return deliver_replies(connection, next_size(buffer_size(&connection->out)));
    case 6:
        return deliver_effects(next_size(buffer_size(&engine.effects)));
    case 7:
        front.uncommitted.committed += next_size(front.uncommitted.tapped - front.uncommitted.committed);
        return;
    case 8 ... 9:
        return run_engine();
    case 10:
        run_engine();
        return commit_all();
    case 11:
        if (connection->is_blocked && event >= 128)
            unblock(connection, "*-1\r\n");
        engine.elements += event < 128 ? 4 : 0;
        return;
    case 12:
        return change_flag(event / 16);
    case 13:
        if (peer->client->holder == HANDED_OFF)
            take_over(peer, event / 64 % USERS);
        return connect_lanes();
    default:
        return on_rare_event(peer, next_byte());
    }
}

static bool has_work(void) {
    bool found = front.pending > 0 || front.order.waiting > 0;
    for (int i = 0; i < CLIENTS; i++)
        found = found || peers[i].client->inflight > 0 || peers[i].messages_seen < peers[i].published;
    return found;
}

/* End all faults, and check that every command is then answered or handed to Python. */
static void finish(void) {
    engine.is_busy = false;
    engine.elements = TICKETS_MAX;
    for (int i = 0; i < CLIENTS; i++) {
        peers[i].client->backpressured = false;
        deliver_input(&peers[i], buffer_size(&peers[i].stream) - peers[i].delivered);
        deliver_messages(&peers[i], buffer_size(&peers[i].messages));
    }
    for (int turns = 0; turn(), has_work(); turns++) {
        assert(turns < 8 * INPUT_BYTES_MAX && "the front makes progress");
        if (front.role_refused)
            front_retry_role(&front);
        for (int i = 0; i < CLIENTS; i++) {
            take_messages(&peers[i]);
            if (peers[i].client->holder == HANDED_OFF)
                order_exempt(&front, peers[i].client, RELEASE_DONE);
        }
        run_engine();
        commit_all();
    }
    assert(front.writes_submitted == front.writes_executed && front.scripts_pending == 0);
    assert(front.gathered_bytes == 0 && front.working_count == 0 && front_has_settled(&front, front.submitted));
    for (int i = 0; i < CLIENTS; i++) {
        if (peers[i].client->holder == HANDED_OFF)
            take_over(&peers[i], 0);
        assert(peers[i].answered == peers[i].sent_count && "every command is answered");
        disconnect_peer(&peers[i]);
    }
    assert(front.dedicated_count == 0);
    front_close_lanes(&front, NULL);
    assert(front.connecting_count == 0 && front.received_bytes == 0);
    free_closed_lanes();
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size) {
    if (size > INPUT_BYTES_MAX)
        return 0;
    program = (Slice){(const char *)data, size};
    memset(&engine, 0, sizeof engine);
    clients_count = watches_count = 0;
    proven_us = 0;
    start_front(COMMAND_BYTES_MAX, true);
    append_text(&front.upstreams.farewell, FAREWELL);
    front.clients = table;
    front.clients_capacity = CLIENTS;
    for (int i = 0; i < CLIENTS; i++)
        connect_peer(&peers[i]);
    commit_all();
    while (program.size > 0) {
        engine.now_us += 200;
        on_event(next_byte());
        turn();
    }
    engine.now_us += 200;
    finish();
    stop_front();
    buffer_free(&engine.effects);
    return 0;
}
