/* Allocates clients, and gives each one an id and a place in the front's table. */

#include "front.h"

enum { FIRST_CAPACITY = 64 };

static void add_places(Front *front) {
    uint32_t before = front->clients_capacity;
    front->clients_capacity = before == 0 ? FIRST_CAPACITY : 2 * before;
    front->clients = reallocate(front->clients, front->clients_capacity * sizeof *front->clients);
    for (uint32_t place = before; place < front->clients_capacity; place++) {
        front->clients[place] = NULL;
        buffer_append(&front->free_client_places, &place, sizeof place);
    }
}

Client *client_allocate(Front *front) {
    uint32_t place;
    if (buffer_size(&front->free_client_places) == 0)
        add_places(front);
    memcpy(&place, buffer_start(&front->free_client_places), sizeof place);
    buffer_take(&front->free_client_places, sizeof place);
    Client *client = front->clients[place] = allocate_zeroed(sizeof *client);
    front->clients_opened = front->clients_opened % INT32_MAX + 1; /* the highest bit marks an upstream */
    front->clients_count++;
    client->id = (uint64_t)front->clients_opened << 32 | place;
    client->wire.socket = -1;
    return client;
}

/* Free the oldest closed clients, up to the first one to which a reply still points. */
static void free_departed(Front *front, bool has_replies) {
    for (Client *client; buffer_size(&front->departed) > 0; buffer_take(&front->departed, sizeof client)) {
        memcpy(&client, buffer_start(&front->departed), sizeof client);
        if (has_replies && client->inflight > 0)
            return;
        free(client);
    }
}

void client_release(Front *front, Client *client) {
    uint32_t place = (uint32_t)client->id;
    INVARIANT(client->gone && front->clients[place] == client, "a client is released once, after its close");
    front->clients[place] = NULL;
    front->clients_count--;
    buffer_append(&front->free_client_places, &place, sizeof place);
    buffer_append(&front->departed, &client, sizeof client);
    free_departed(front, true);
}

void front_free_clients(Front *front) {
    INVARIANT(front->clients_count == 0, "all clients are released before their table");
    free_departed(front, false);
    buffer_free(&front->departed);
    buffer_free(&front->free_client_places);
    free(front->clients);
    front->clients = NULL;
    front->clients_capacity = 0;
}
