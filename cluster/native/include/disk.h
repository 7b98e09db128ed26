/* The thread that writes the log while the data thread has it: one batch at a time, on the disk when it is done. */

#pragma once

#include <pthread.h>

#include "encrypt.h"

/* Says whose `batch` and `position` are: the disk's thread has them while one is due. So the data thread never waits. */
typedef enum { NO_BATCH, BATCH_IS_DUE, BATCH_IS_WRITTEN } BatchState;

typedef struct {
    pthread_t thread;
    pthread_mutex_t working; /* held while it writes */
    bool stops;
    int file, wakes, tells; /* the last two: eventfds */
    int error;              /* an errno: what is on the disk is unknown, and nothing more is written */
    BatchState state;
    Buffer batch;
    Encryptor encryptor; /* of an encrypted log, and the seed of the segment's checksums */
    uint32_t seed;
    uint64_t position, zeroed, segment_end; /* `zeroed`: up to where there are zeros, from the last batch on */
    uint64_t usual_bytes;       /* of recent batches */
    uint64_t batches, write_us; /* ever */
} Disk;

void *disk_run(void *disk); /* until `disk_stop` */
void disk_stop(Disk *disk);
void disk_write(Disk *disk, Slice batch, uint64_t position); /* not before the last one is written */
bool disk_is_written(Disk *disk);                            /* true once for each batch */
int disk_let_go(Disk *disk); /* waits until it does nothing any more; returns `error` */
