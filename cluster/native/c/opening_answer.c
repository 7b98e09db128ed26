/* Answers a router's pipelined AZIMUTH.OPEN at a primary (cluster/front/forwarding/opening.py), if Python has
   accepted one that differs only in the client's identity and key. Anything unusual is left to Python. */

#include "front.h"

enum { ARGUMENT_CLIENT = 4, ARGUMENT_KEY, ARGUMENT_CONDITIONS, OPENING_BYTES_MAX = 2048 };
enum { WORD_TOKEN, WORD_ID, WORD_ADDRESS, WORD_NAME, WORD_LIBRARY_NAME, WORD_LIBRARY_VERSION, WORDS };

/* Split the argument with the client's identity into `words`. Returns false unless it has WORDS printable
   words, of which some may be empty. */
static bool split_identity(Slice text, Slice *words) {
    int count = 0;
    words[0] = (Slice){text.data, 0};
    for (const char *at = text.data; at < text.data + text.size; at++) {
        if (*at == ' ' && count + 1 < WORDS)
            words[++count] = (Slice){at + 1, 0};
        else if (*at > ' ' && *at <= '~')
            words[count].size++;
        else
            return false;
    }
    return count + 1 == WORDS;
}

/* Return the id in a word of the form +ID, or 0 if it is not the id of a router's client. */
static uint64_t parse_id(Slice word) {
    int64_t id = starts_with(word, "+") ? slice_number((Slice){word.data + 1, word.size - 1}) : 0;
    return id >> ROUTER_CLIENT_ID_BITS == 1 ? (uint64_t)id : 0;
}

/* Find the cached reply to the request without the client's identity and key, in constant time. */
static const CachedReply *find_opening(Front *front, const Client *client, const Request *request) {
    Buffer *shared = &front->translated.commands;
    buffer_clear(shared);
    append_header(shared, '*', (size_t)request->count - 2);
    for (int at = 0; at < request->count; at++)
        if (at != ARGUMENT_CLIENT && at != ARGUMENT_KEY)
            append_bulk(shared, request->args[at]);
    return reply_cache_find_login(&front->cache, buffer_slice(&client->greeting), buffer_slice(shared));
}

/* Give the client the port of `claimed`, if that has one. A router cannot prove its client's host. */
static void take_port(Front *front, Client *client, Slice claimed) {
    size_t port_at = address_host(claimed).size + 1;
    Slice port = {claimed.data + port_at, claimed.size - port_at};
    if (claimed.data[port_at - 1] != ':' || port.size > 5 || slice_number(port) <= 0)
        return;
    Buffer *address = &front->translated.commands;
    buffer_clear(address);
    append_slice(address, address_host(client->record.address));
    append_text(address, ":");
    append_slice(address, port);
    client_record_set_address(&client->record, buffer_slice(address));
}

bool opening_maybe_answer(Front *front, Client *client, Request *request) {
    const Slice *args = request->args;
    Slice words[WORDS];
    bool is_first = client->lacks_session && client->record.commands == 0 && front->route == ROUTE_PRIMARY;
    if (!is_first || request->count <= ARGUMENT_CONDITIONS || request->bytes.size > OPENING_BYTES_MAX ||
        args[ARGUMENT_KEY].size != SESSION_KEY_BYTES || !split_identity(args[ARGUMENT_CLIENT], words))
        return false;
    uint64_t id = parse_id(words[WORD_ID]);
    const CachedReply *cached = find_opening(front, client, request);
    bool has_login = cached != NULL && cached->change.fields[FIELD_PASSWORD].data != NULL;
    if (cached == NULL || (client->needs_login && !has_login) || id == 0 || words[WORD_ADDRESS].size == 0 ||
        !starts_with(words[WORD_TOKEN], "router-"))
        return false;
    RecordChange change = cached->change;
    change.fields[FIELD_NAME] = words[WORD_NAME];
    change.fields[FIELD_LIBRARY_NAME] = words[WORD_LIBRARY_NAME];
    change.fields[FIELD_LIBRARY_VERSION] = words[WORD_LIBRARY_VERSION];
    client_apply_change(client, &change);
    take_port(front, client, words[WORD_ADDRESS]);
    client_record_set_token(&client->record, words[WORD_TOKEN]);
    client->record.id = id;
    client->record.commands += has_login; /* as in Python, the login counts as a command */
    client->is_forwarded = client->is_bound = true;
    memcpy(client->id_of_command.key, args[ARGUMENT_KEY].data, SESSION_KEY_BYTES);
    client_send(front, client, cached->reply.data, cached->reply.size);
    request->spec = cached->spec;
    return true;
}
