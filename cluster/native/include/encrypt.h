/* Encryption of WAL records in the format of cluster/wal/encryption.py. OpenSSL provides the cipher. */

#pragma once

#include "bytes.h"

enum { ENCRYPTION_KEY_BYTES = 32, ENCRYPTION_SALT_BYTES = 8, ENCRYPTION_TAG_BYTES = 16, ENCRYPTION_OVERHEAD_BYTES = ENCRYPTION_SALT_BYTES + ENCRYPTION_TAG_BYTES };

typedef struct {
    void *cipher;  /* a keyed OpenSSL context, for one thread at a time */
    uint64_t salt; /* random at first, then incremented: random numbers cost more than encrypting a record */
} Encryptor;

/* Encrypt a batch prepared by `end_batch` in place, and update its checksums. Returns false on failure. Each payload
   must have space for a salt before it and a tag after it. The records share one salt, because the nonce also
   contains the record's position, which only another batch can reuse. */
bool encrypt_batch(Encryptor *encryptor, char *records, size_t size, uint32_t seed);
