/* What goes through a socket, in clear or encrypted by TLS. Python has shaken hands; from then on we use its
   connection's keys and buffers in its place, and it can go on with them afterwards. */

#pragma once

#include "bytes.h"

typedef struct {
    int socket; /* -1: there is none */
    void *tls;  /* an SSL of OpenSSL's that reads and writes in memory; NULL: all is in clear */
} Wire;

/* Python's `ssl` does not expose its SSL objects, but OpenSSL can report each one that is created. Call
   tls_watch_creation once; it returns false if OpenSSL refuses. tls_take_created returns the SSL that the calling
   thread has created since its last call, or NULL if it has created none or several. */
bool tls_watch_creation(void);
void *tls_take_created(void);

typedef enum { WIRE_OPEN, WIRE_ENDED, WIRE_BROKEN } WireState;

/* Neither waits. What has come so far is added to `buffer`, up to `size` bytes or somewhat more. */
WireState wire_receive(const Wire *wire, Buffer *buffer, size_t size);
bool wire_send(const Wire *wire, Buffer *out); /* takes what the socket takes; false: it is broken */
bool wire_has_unsent(const Wire *wire, const Buffer *out);
void wire_end(const Wire *wire); /* say that no more comes */
