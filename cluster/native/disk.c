#include "disk.h"

#include "system.h"

/* As in journal.py: a sync of blocks that were never written costs twice as much. The next sync waits for the
   zeros as well, so steps are short. While batches are large there are none: writing all twice
   costs more than it saves. */
enum { PAGE_BYTES = 4096, ZERO_STEP_BYTES = 128 << 10, LARGE_BATCH_BYTES = 16 << 10 };
static char ZEROS[ZERO_STEP_BYTES]; /* not const: then they would take as much of the program's file */

/* Returns an errno, or 0. */
static int write_whole(int file, const char *data, size_t size, uint64_t position, bool syncs) {
    for (size_t done = 0; done < size;) {
        ssize_t written = write_at(file, data + done, size - done, position + done, syncs);
        if (written < 0 && errno != EINTR)
            return errno != 0 ? errno : EIO;
        done += written > 0 ? (size_t)written : 0;
    }
    return 0;
}

/* Writing goes without the lock, which the data thread needs in every turn. */
static void begin_writing(Disk *disk) {
    disk->writes = true;
    pthread_mutex_unlock(&disk->lock);
}

static void end_writing(Disk *disk, int error) {
    pthread_mutex_lock(&disk->lock);
    disk->writes = false;
    disk->error = disk->error != 0 ? disk->error : error;
}

static void write_batch(Disk *disk) {
    char *batch = buffer_start(&disk->batch); /* a copy: the log keeps it plain */
    size_t size = buffer_size(&disk->batch);
    int64_t begin_us = now_us();
    begin_writing(disk);
    bool may_write = disk->seal == NULL || seal_batch(disk->seal, batch, size, disk->seed);
    end_writing(disk, may_write ? write_whole(disk->file, batch, size, disk->position, true) : EIO);
    disk->batches++;
    disk->usual_bytes = (3 * disk->usual_bytes + size) / 4;
    disk->write_us += (uint64_t)(now_us() - begin_us);
    buffer_clear(&disk->batch);
    uint64_t end = (disk->position + size + PAGE_BYTES - 1) / PAGE_BYTES * PAGE_BYTES;
    disk->zeroed = end > disk->zeroed ? end : disk->zeroed;
    disk->has_batch = false;
    disk->is_written = true;
    pthread_mutex_unlock(&disk->lock); /* the data thread needs it as soon as it wakes */
    signal_event(disk->tells);
    pthread_mutex_lock(&disk->lock);
}

static bool needs_zeros(const Disk *disk) {
    return disk->usual_bytes < LARGE_BATCH_BYTES && disk->zeroed < disk->segment_end &&
           disk->zeroed < disk->position + ZERO_STEP_BYTES;
}

/* Without a sync: what was never written reads as zeros, too. */
static void zero_ahead(Disk *disk) {
    uint64_t begin = disk->zeroed, left = disk->segment_end - begin;
    size_t size = left < ZERO_STEP_BYTES ? (size_t)left : ZERO_STEP_BYTES;
    disk->zeroed += size;
    begin_writing(disk);
    end_writing(disk, write_whole(disk->file, ZEROS, size, begin, false));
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
    buffer_clear(&disk->batch);
    *zeroed = disk->zeroed;
    int error = disk->error;
    pthread_mutex_unlock(&disk->lock);
    return error;
}
