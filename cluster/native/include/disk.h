/* The disk thread, which writes the WAL while the native path has the log: one synced batch at a time. */

#pragma once

#include <pthread.h>

#include "encrypt.h"

/* Determines who owns `batch` and `position`: the disk thread does while a batch is due. So the data thread never
   blocks. */
typedef enum { NO_BATCH, BATCH_IS_DUE, BATCH_IS_WRITTEN } BatchState;

typedef struct {
    pthread_t thread;
    pthread_mutex_t working; /* held while the thread writes */
    bool stops;
    int file, wakes, signals_done; /* the WAL segment; eventfds for a new batch and for a finished one */
    int error;              /* an errno; once set, the file's content is unknown and nothing more is written */
    BatchState state;
    Buffer batch;
    Encryptor encryptor; /* for an encrypted log; `seed` is the segment's checksum seed */
    uint32_t seed;
    uint64_t position, zeroed, segment_end; /* the file is zero-filled from the last batch up to `zeroed` */
    uint64_t usual_bytes;       /* moving average of the batch size */
    uint64_t batches, write_us; /* totals since start */
} Disk;

void disk_turn(Disk *disk); /* waits for a signal, and writes the batch that is due */
void *disk_run(void *disk); /* the thread's main loop; runs until `disk_stop` */
void disk_stop(Disk *disk);
void disk_write(Disk *disk, Slice batch, uint64_t position); /* the previous batch must have been written */
bool disk_is_written(Disk *disk);                            /* returns true once for each batch */
int disk_release(Disk *disk); /* finishes any due batch and waits until the thread is idle; returns `error` */
