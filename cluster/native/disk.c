#define _GNU_SOURCE
#include "disk.h"

#include <errno.h>
#include <fcntl.h>
#include <string.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

/* As in journal.py: a sync of blocks that were never written costs twice as much. The next sync waits for the
   zeros as well, so steps are short. While batches are large there are none: writing all twice costs more than it saves. */
enum { PAGE_BYTES = 4096, ZERO_STEP_BYTES = 128 << 10, LARGE_BATCH_BYTES = 16 << 10 };
static char ZEROS[ZERO_STEP_BYTES]; /* not const: then they would take as much of the program's file */

static int write_durable(int file, const char *data, size_t size, uint64_t position) {
    while (size > 0) {
#ifdef RWF_DSYNC
        struct iovec piece = {(void *)data, size};
        ssize_t written = pwritev2(file, &piece, 1, (off_t)position, RWF_DSYNC);
#else
        ssize_t written = pwrite(file, data, size, (off_t)position);
        if (written > 0 && fsync(file) != 0)
            return errno;
#endif
        if (written < 0 && errno != EINTR)
            return errno;
        if (written > 0) {
            data += written;
            position += (uint64_t)written;
            size -= (size_t)written;
        }
    }
    return 0;
}

/* Begin to write them. Nobody waits until they are on the disk: what was never written reads as zeros, too. */
static int write_zeros(int file, size_t size, uint64_t position) {
#ifdef SYNC_FILE_RANGE_WRITE
    while (size > 0) {
        ssize_t written = pwrite(file, ZEROS, size, (off_t)position);
        if (written < 0 && errno != EINTR)
            return errno;
        if (written > 0) {
            sync_file_range(file, (off_t)position, written, SYNC_FILE_RANGE_WRITE);
            position += (uint64_t)written;
            size -= (size_t)written;
        }
    }
    return 0;
#else
    return write_durable(file, ZEROS, size, position);
#endif
}

/* Without the lock, which whoever gives the next batch needs. `data`: NULL for zeros. */
static void write_unlocked(Disk *disk, const char *data, size_t size, uint64_t position) {
    disk->writes = true;
    pthread_mutex_unlock(&disk->lock);
    int error = data == NULL ? write_zeros(disk->file, size, position) : write_durable(disk->file, data, size, position);
    pthread_mutex_lock(&disk->lock);
    disk->writes = false;
    disk->error = error;
}

/* The batch is a copy: whoever gave it keeps it plain. */
static bool seal_unlocked(Disk *disk) {
    if (disk->seal == NULL)
        return true;
    disk->writes = true;
    pthread_mutex_unlock(&disk->lock);
    bool is_sealed = seal_batch(disk->seal, (char *)buffer_start(&disk->batch), buffer_size(&disk->batch), disk->seed);
    pthread_mutex_lock(&disk->lock);
    disk->writes = false;
    return is_sealed;
}

static void write_batch(Disk *disk) {
    uint64_t one = 1, end = disk->position + buffer_size(&disk->batch);
    struct timespec before, after;
    clock_gettime(CLOCK_MONOTONIC, &before);
    if (seal_unlocked(disk))
        write_unlocked(disk, buffer_start(&disk->batch), buffer_size(&disk->batch), disk->position);
    else
        disk->error = EIO; /* nothing plain is written */
    clock_gettime(CLOCK_MONOTONIC, &after);
    disk->batches++;
    disk->usual_bytes = (3 * disk->usual_bytes + buffer_size(&disk->batch)) / 4;
    disk->write_us += (uint64_t)((after.tv_sec - before.tv_sec) * 1000000 + (after.tv_nsec - before.tv_nsec) / 1000);
    buffer_take(&disk->batch, buffer_size(&disk->batch));
    end = (end + PAGE_BYTES - 1) / PAGE_BYTES * PAGE_BYTES;
    disk->zeroed = end > disk->zeroed ? end : disk->zeroed;
    disk->has_batch = false;
    disk->is_written = true;
    pthread_mutex_unlock(&disk->lock); /* the data thread needs it as soon as it wakes */
    ssize_t told = write(disk->tells, &one, sizeof one);
    (void)told; /* it can only fail when it was told often enough */
    pthread_mutex_lock(&disk->lock);
}

static bool needs_zeros(const Disk *disk) {
    return disk->usual_bytes < LARGE_BATCH_BYTES && disk->zeroed < disk->segment_end &&
           disk->zeroed < disk->position + ZERO_STEP_BYTES;
}

/* A piece of what is better done now than when somebody waits. */
static void zero_ahead(Disk *disk) {
    uint64_t begin = disk->zeroed, left = disk->segment_end - begin;
    size_t size = left < ZERO_STEP_BYTES ? (size_t)left : ZERO_STEP_BYTES;
    disk->zeroed += size;
    write_unlocked(disk, NULL, size, begin);
}

static void *run(void *argument) {
    Disk *disk = argument;
    pthread_mutex_lock(&disk->lock);
    while (!disk->stops) {
        bool is_well = disk->file >= 0 && disk->error == 0;
        if (is_well && disk->has_batch) {
            write_batch(disk);
        } else if (is_well && needs_zeros(disk)) {
            zero_ahead(disk);
        } else {
            pthread_cond_broadcast(&disk->changed);
            pthread_cond_wait(&disk->changed, &disk->lock);
        }
    }
    pthread_mutex_unlock(&disk->lock);
    return NULL;
}

bool disk_start(Disk *disk, int tells) {
    pthread_mutex_init(&disk->lock, NULL);
    pthread_cond_init(&disk->changed, NULL);
    disk->tells = tells;
    disk->file = -1;
    errno = pthread_create(&disk->thread, NULL, run, disk);
    disk->runs = errno == 0;
    return disk->runs;
}

void disk_stop(Disk *disk) {
    if (disk->runs) {
        pthread_mutex_lock(&disk->lock);
        disk->stops = true;
        pthread_cond_broadcast(&disk->changed);
        pthread_mutex_unlock(&disk->lock);
        pthread_join(disk->thread, NULL);
        buffer_free(&disk->batch);
        disk->runs = false;
    }
    seal_end(disk->seal);
    disk->seal = NULL;
}

void disk_use(Disk *disk, int file, uint64_t position, uint64_t zeroed, uint64_t segment_end) {
    pthread_mutex_lock(&disk->lock);
    disk->file = file;
    disk->position = position;
    disk->zeroed = zeroed;
    disk->segment_end = segment_end;
    disk->is_written = false;
    pthread_mutex_unlock(&disk->lock);
}

void disk_write(Disk *disk, Slice batch, uint64_t position) {
    pthread_mutex_lock(&disk->lock);
    buffer_append(&disk->batch, batch.data, batch.size);
    disk->error = disk->batch.failed ? ENOMEM : disk->error;
    disk->position = position;
    disk->has_batch = true;
    pthread_mutex_unlock(&disk->lock);
    pthread_cond_broadcast(&disk->changed);
}

bool disk_is_written(Disk *disk) {
    pthread_mutex_lock(&disk->lock);
    bool is_written = disk->is_written && disk->error == 0;
    disk->is_written = false;
    pthread_mutex_unlock(&disk->lock);
    return is_written;
}

void disk_count(Disk *disk, uint64_t *batches, uint64_t *write_us) {
    if (disk->runs)
        pthread_mutex_lock(&disk->lock);
    *batches = disk->batches;
    *write_us = disk->write_us;
    disk->batches = disk->write_us = 0;
    if (disk->runs)
        pthread_mutex_unlock(&disk->lock);
}

int disk_let_go(Disk *disk, uint64_t *zeroed) {
    pthread_mutex_lock(&disk->lock);
    disk->segment_end = 0; /* no more zeros */
    while (disk->runs && (disk->writes || (disk->has_batch && disk->error == 0)))
        pthread_cond_wait(&disk->changed, &disk->lock);
    disk->file = -1;
    disk->has_batch = false;
    buffer_take(&disk->batch, buffer_size(&disk->batch));
    *zeroed = disk->zeroed;
    int error = disk->error;
    pthread_mutex_unlock(&disk->lock);
    return error;
}
