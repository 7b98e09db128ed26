/* The thread that writes the log while the data thread has it: one batch at a time, on the disk when it is done. */

#pragma once

#include <pthread.h>

#include "seal.h"

typedef struct {
    pthread_t thread;
    pthread_mutex_t lock;
    pthread_cond_t changed;
    bool runs, stops;
    bool has_batch, is_written; /* `is_written` until disk_is_written has told it */
    bool writes;
    int error;       /* an errno: what is on the disk is unknown */
    int file, tells; /* `tells`: an eventfd */
    Buffer batch;
    Seal *seal; /* of an encrypted log, and the seed of the segment's checksums */
    uint32_t seed;
    uint64_t position, zeroed, segment_end;
    uint64_t usual_bytes;       /* of recent batches */
    uint64_t batches, write_us; /* since the last disk_count */
} Disk;

bool disk_start(Disk *disk, int tells); /* false: errno says why */
void disk_stop(Disk *disk);
void disk_use(Disk *disk, int file, uint64_t position, uint64_t zeroed, uint64_t segment_end);
void disk_write(Disk *disk, Slice batch, uint64_t position); /* not before the last one is written */
void disk_count(Disk *disk, uint64_t *batches, uint64_t *write_us);
bool disk_is_written(Disk *disk);                            /* true once for each batch */
/* Until it does nothing any more; then it has no file. `zeroed`: up to where there are zeros, from the last batch on.
   Returns `error`. */
int disk_let_go(Disk *disk, uint64_t *zeroed);
