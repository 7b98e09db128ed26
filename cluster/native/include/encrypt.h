/* Encryption of the log's records, as cluster/wal/encryption.py has it, by OpenSSL. Nothing of the cipher is
   ours. */

#pragma once

#include "bytes.h"

enum { ENCRYPTION_KEY_BYTES = 32, ENCRYPTION_SALT_BYTES = 8, ENCRYPTION_TAG_BYTES = 16, ENCRYPTION_OVERHEAD_BYTES = ENCRYPTION_SALT_BYTES + ENCRYPTION_TAG_BYTES };

typedef struct {
    void *cipher;  /* with its key, for one thread at a time */
    uint64_t salt; /* the first is random, the next ones count on: chance takes longer than sealing a record */
} Encryptor;

/* A batch, as `end_batch` leaves it. Each payload has room for a salt before it and for a tag behind it. All have the
   same salt: a nonce has the record's position, too, and only another batch can come to stand there. */
bool encrypt_batch(Encryptor *encryptor, char *records, size_t size, uint32_t seed);
