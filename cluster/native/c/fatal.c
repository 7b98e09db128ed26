#include "fatal.h"

#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

/* stderr is unbuffered, so these two print without allocating. If it blocks, SIGALRM ends the process. */
enum { PRINT_S = 2 };

void fail_invariant(const char *rule, const char *file, int line) {
    alarm(PRINT_S);
    fprintf(stderr, "azimuth: fatal: a bug broke an invariant at %s:%d: %s\n", file, line, rule);
    abort();
}

void fail_allocation(size_t size) {
    alarm(PRINT_S);
    fprintf(stderr,
            "azimuth: fatal: out of memory: cannot allocate %zu bytes. Give the node more memory, or lower "
            "limits.client_memory_bytes_max\n",
            size);
    abort();
}

void *allocate_zeroed(size_t size) {
    void *block = calloc(1, size);
    if (block == NULL)
        fail_allocation(size);
    return block;
}

void *reallocate(void *block, size_t size) {
    block = realloc(block, size);
    if (block == NULL)
        fail_allocation(size);
    return block;
}
