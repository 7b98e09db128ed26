#include "disk.h"

#include "system.h"

/* Zero-fill the segment ahead of the writes, as wal/writer.py does: syncing blocks that were never written costs
   twice as much. The next sync also waits for the zeros, so the steps are small. Zero-filling is skipped while
   batches are large, because writing everything twice would cost more than it saves. */
enum { PAGE_BYTES = 4096, ZERO_STEP_BYTES = 128 << 10, LARGE_BATCH_BYTES = 16 << 10 };
static char ZEROS[ZERO_STEP_BYTES]; /* not const, which would store the zeros in the binary */

/* Write all of `data`. Returns an errno, or 0. */
static int write_whole(int file, const char *data, size_t size, uint64_t position, bool syncs) {
    for (size_t done = 0; done < size;) {
        ssize_t written = write_at(file, data + done, size - done, position + done, syncs);
        if (written < 0 && errno != EINTR)
            return errno != 0 ? errno : EIO;
        done += written > 0 ? (size_t)written : 0;
    }
    return 0;
}

static int write_batch(Disk *disk) {
    char *batch = buffer_start(&disk->batch); /* a copy: the log keeps the unencrypted records */
    size_t size = buffer_size(&disk->batch);
    if (disk->encryptor.cipher != NULL && !encrypt_batch(&disk->encryptor, batch, size, disk->seed))
        return EIO;
    return write_whole(disk->file, batch, size, disk->position, true);
}

/* Zero-fill the next part of the segment. No sync is needed, because unwritten blocks also read as zeros. */
static void zero_ahead(Disk *disk, uint64_t position) {
    uint64_t begin = disk->zeroed;
    if (disk->usual_bytes < LARGE_BATCH_BYTES && begin < disk->segment_end && begin < position + ZERO_STEP_BYTES) {
        disk->zeroed = begin + ZERO_STEP_BYTES < disk->segment_end ? begin + ZERO_STEP_BYTES : disk->segment_end;
        disk->error = write_whole(disk->file, ZEROS, disk->zeroed - begin, begin, false);
    }
}

static BatchState state_of(Disk *disk) { return __atomic_load_n(&disk->state, __ATOMIC_ACQUIRE); }
static void become(Disk *disk, BatchState state) { __atomic_store_n(&disk->state, state, __ATOMIC_RELEASE); }

static void work(Disk *disk) {
    int64_t begin_us = now_us();
    if (state_of(disk) != BATCH_IS_DUE || disk->error != 0 || (disk->error = write_batch(disk)) != 0)
        return;
    uint64_t position = disk->position, size = buffer_size(&disk->batch);
    uint64_t end = (position + size + PAGE_BYTES - 1) / PAGE_BYTES * PAGE_BYTES;
    disk->zeroed = end > disk->zeroed ? end : disk->zeroed;
    disk->usual_bytes = (3 * disk->usual_bytes + size) / 4;
    disk->batches++;
    disk->write_us += (uint64_t)(now_us() - begin_us);
    become(disk, BATCH_IS_WRITTEN);
    signal_event(disk->signals_done);
    if (state_of(disk) != BATCH_IS_DUE)
        zero_ahead(disk, position);
}

void disk_turn(Disk *disk) {
    uint64_t times;
    if (sys()->read(disk->wakes, &times, sizeof times) > 0) {
        pthread_mutex_lock(&disk->working);
        work(disk);
        pthread_mutex_unlock(&disk->working);
    }
}

void *disk_run(void *argument) {
    Disk *disk = argument;
    while (!__atomic_load_n(&disk->stops, __ATOMIC_ACQUIRE))
        disk_turn(disk);
    return NULL;
}

void disk_stop(Disk *disk) {
    __atomic_store_n(&disk->stops, true, __ATOMIC_RELEASE);
    signal_event(disk->wakes);
    pthread_join(disk->thread, NULL);
}

void disk_write(Disk *disk, Slice batch, uint64_t position) {
    buffer_clear(&disk->batch);
    buffer_append(&disk->batch, batch.data, batch.size);
    disk->position = position;
    become(disk, BATCH_IS_DUE);
    signal_event(disk->wakes);
}

bool disk_is_written(Disk *disk) {
    bool is_written = state_of(disk) == BATCH_IS_WRITTEN;
    if (is_written)
        become(disk, NO_BATCH);
    return is_written;
}

int disk_release(Disk *disk) {
    pthread_mutex_lock(&disk->working);
    disk->segment_end = 0; /* stops zero-filling */
    work(disk);            /* in case the thread has not started the due batch */
    become(disk, NO_BATCH);
    pthread_mutex_unlock(&disk->working);
    return disk->error;
}
