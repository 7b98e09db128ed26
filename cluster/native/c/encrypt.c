#include "encrypt.h"

#include "messages.h"
#include "openssl.h"

enum { NONCE_BYTES = 12, CONTEXT_BYTES = 24, GET_TAG = 0x10 /* EVP_CTRL_AEAD_GET_TAG */ };

static bool encrypt_record(void *cipher, const uint8_t *salt, char *record, size_t size) {
    uint8_t *text = (uint8_t *)record + RECORD_HEAD_BYTES + ENCRYPTION_SALT_BYTES, nonce[NONCE_BYTES], context[CONTEXT_BYTES];
    int text_size = (int)(size - ENCRYPTION_OVERHEAD_BYTES), done;
    memcpy(text - ENCRYPTION_SALT_BYTES, salt, ENCRYPTION_SALT_BYTES);
    memcpy(nonce, record + 16, 4); /* the record's position */
    memcpy(nonce + 4, salt, ENCRYPTION_SALT_BYTES);
    memcpy(context, record + 12, 4);      /* kind */
    memcpy(context + 4, record + 20, 20); /* batch, index, term */
    return openssl.EVP_EncryptInit_ex(cipher, NULL, NULL, NULL, nonce) == 1 &&
           openssl.EVP_EncryptUpdate(cipher, NULL, &done, context, CONTEXT_BYTES) == 1 &&
           openssl.EVP_EncryptUpdate(cipher, text, &done, text, text_size) == 1 && done == text_size &&
           openssl.EVP_EncryptFinal_ex(cipher, text + text_size, &done) == 1 &&
           openssl.EVP_CIPHER_CTX_ctrl(cipher, GET_TAG, ENCRYPTION_TAG_BYTES, text + text_size) == 1;
}

bool encrypt_batch(Encryptor *encryptor, char *records, size_t size, uint32_t seed) {
    bool ok = true;
    encryptor->salt++;
    for (size_t at = 0; ok && at < size;) {
        char *record = records + at;
        size_t payload = (size_t)read_number(record + 8, 4);
        ok = payload >= ENCRYPTION_OVERHEAD_BYTES && encrypt_record(encryptor->cipher, (const uint8_t *)&encryptor->salt, record, payload);
        write_number(record + 4, 4, crc32c(seed, record + 8, RECORD_HEAD_BYTES - 8 + payload));
        at += RECORD_HEAD_BYTES + payload + (-payload & 7);
    }
    return ok;
}
