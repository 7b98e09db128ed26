/* I/O on a connection: a socket, a socket with TLS, or a stream of a multiplexed connection. Python does the TLS
   handshake. C then uses the same connection's keys and buffers, and Python can continue with them afterwards. */

#pragma once

#include "multiplex.h"

typedef struct {
    int socket; /* -1 if there is none */
    void *tls;  /* an OpenSSL SSL object with memory BIOs; NULL if unencrypted */
    Stream *stream; /* if not NULL, it replaces the socket */
} Wire;

/* Python's `ssl` does not expose its SSL objects, but OpenSSL can report each one that is created. Call
   tls_watch_creation once; it returns false if OpenSSL refuses. tls_take_created returns the SSL that the calling
   thread has created since its last call, or NULL if it has created none or several. */
bool tls_watch_creation(void);
void *tls_take_created(void);

typedef enum { WIRE_OPEN, WIRE_ENDED, WIRE_BROKEN } WireState;

/* Append the available data to `buffer`, up to `size` bytes or slightly more. Does not block. The call that
   reports the end of the input may also append its last bytes. */
WireState wire_receive(const Wire *wire, Buffer *buffer, size_t size);
/* Sends what the socket accepts without blocking; returns false on error */
bool wire_send(const Wire *wire, Buffer *out);
bool wire_has_unsent(const Wire *wire, const Buffer *out);
void wire_shrink_tls(const Wire *wire); /* frees the unused capacity of the buffers for encrypted data */
void wire_end(const Wire *wire); /* sends the TLS close notification, or closes the stream */
