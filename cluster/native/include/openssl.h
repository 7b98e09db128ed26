/* Pointers to functions of the OpenSSL that Python has loaded, with their signatures since version 1.1. So the build
   needs no OpenSSL headers, and C and Python can share objects. calls.py looks the functions up by these names. */

#pragma once

#include <stddef.h>
#include <stdint.h>

/* The storage of a memory BIO, which OpenSSL's public headers define as BUF_MEM. */
typedef struct {
    size_t length;
    char *data;
    size_t capacity;
    unsigned long flags;
} BioStorage;

/* Called for each new SSL object, if it was registered with CRYPTO_get_ex_new_index. */
typedef void (*OnCreated)(void *object, void *data, void *all_data, int index, long number, void *argument);

typedef struct {
    int (*CRYPTO_get_ex_new_index)(int kind, long number, void *argument, OnCreated on_created, void *on_copied,
                                   void *on_freed);
    void *(*SSL_get_rbio)(const void *tls); /* incoming bytes */
    void *(*SSL_get_wbio)(const void *tls); /* outgoing bytes */
    int (*SSL_read)(void *tls, void *data, int size);
    int (*SSL_write)(void *tls, const void *data, int size);
    int (*SSL_get_error)(const void *tls, int result);
    int (*SSL_shutdown)(void *tls);
    int (*BIO_read)(void *memory, void *data, int size);
    int (*BIO_write)(void *memory, const void *data, int size);
    long (*BIO_ctrl)(void *memory, int what, long number, void *answer);
    BioStorage *(*BUF_MEM_new)(void);
    void (*ERR_clear_error)(void); /* clears the calling thread's error queue */
    void *(*EVP_CIPHER_CTX_new)(void);
    void (*EVP_CIPHER_CTX_free)(void *cipher);
    int (*EVP_CIPHER_CTX_ctrl)(void *cipher, int type, int size, void *data);
    const void *(*EVP_aes_256_gcm)(void);
    int (*EVP_EncryptInit_ex)(void *cipher, const void *kind, void *engine, const uint8_t *key, const uint8_t *nonce);
    int (*EVP_EncryptUpdate)(void *cipher, uint8_t *out, int *out_size, const uint8_t *in, int in_size);
    int (*EVP_EncryptFinal_ex)(void *cipher, uint8_t *out, int *out_size);
} OpenSsl;

extern OpenSsl openssl;
